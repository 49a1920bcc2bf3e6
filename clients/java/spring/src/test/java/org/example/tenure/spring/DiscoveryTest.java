package org.example.tenure.spring;

import static org.example.tenure.spring.Server.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.net.URI;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;

@Timeout(180)
class DiscoveryTest {
  private static final String CACHE = "spring.cloud.loadbalancer.cache.enabled";

  @AutoClose
  private static final ConfigurableApplicationContext observer =
      Application.start("tenure.discovery.enabled=true", "tenure.discovery.register=false");

  static ConfigurableApplicationContext instance(Class<?> beans, String... more) {
    Stream<String> common =
        Stream.of(
            "spring.application.name=web",
            "server.address=127.0.0.1",
            "local.server.port=8080",
            "tenure.discovery.enabled=true",
            "tenure.discovery.shutdown-delay=0");
    return Application.start(beans, Stream.concat(common, Stream.of(more)).toArray(String[]::new));
  }

  private static List<ServiceInstance> awaitInstances(int count) throws Exception {
    DiscoveryClient discovery = observer.getBean(DiscoveryClient.class);
    await(() -> discovery.getInstances("web").size() == count);
    return discovery.getInstances("web");
  }

  @AfterEach
  void closedApplicationsAreGone() throws Exception {
    awaitInstances(0);
  }

  @Test
  void instanceIsFoundWithItsMetadataAlsoInAnOutage() throws Exception {
    try (var web =
        instance(
            Application.class,
            "server.ssl.bundle=web",
            "tenure.discovery.host=::1",
            "tenure.discovery.metadata.weight=7",
            "tenure.discovery.metadata.zone=east",
            "tenure.discovery.metadata.team=shop")) {
      ServiceInstance found = awaitInstances(1).get(0);
      assertEquals(URI.create("https://[::1]:8080"), found.getUri());
      assertEquals(Map.of("weight", "7", "zone", "east", "team", "shop"), found.getMetadata());

      try (var outage = Server.SHARED.freeze()) {
        var reactive = new TenureReactiveDiscoveryClient(observer.getBean(Tenure.class));
        assertEquals(List.of(found), reactive.getInstances("web").collectList().block());
      }
    }
  }

  @Test
  void servicesAreListed() {
    try (var web =
        instance(
            Application.class,
            "tenure.cert=" + Server.SHARED.file("root.crt"),
            "tenure.key=" + Server.SHARED.file("root.key"))) {
      assertEquals(List.of("web"), web.getBean(DiscoveryClient.class).getServices());
    }
  }

  static class SlowStart {
    @Bean
    ApplicationRunner warmUp(TenureServiceRegistry registry, Registration self) {
      return arguments -> assertEquals("DOWN", registry.<String>getStatus(self));
    }
  }

  @Test
  void trafficFollowsReadinessAndStatus() throws Exception {
    try (var withoutPort = observer.getBean(Tenure.class).service("web").register();
        var web = instance(SlowStart.class)) {
      awaitInstances(1);
      AvailabilityChangeEvent.publish(web, ReadinessState.REFUSING_TRAFFIC);
      awaitInstances(0);

      var registry = web.getBean(TenureServiceRegistry.class);
      var self = web.getBean(Registration.class);
      registry.setStatus(self, "UP");
      awaitInstances(1);
      assertThrows(IllegalArgumentException.class, () -> registry.setStatus(self, "SIDEWAYS"));
      assertEquals("UP", registry.<String>getStatus(self));

      web.stop();
      awaitInstances(0);
      web.start();
      AvailabilityChangeEvent.publish(web, ReadinessState.ACCEPTING_TRAFFIC);
      awaitInstances(1);
    }
  }

  @Test
  void restartReplacesAnInstanceThatStillCountsAsAlive() throws Exception {
    try (var old = instance(Application.class);
        var restarted = instance(Application.class, "tenure.discovery.metadata.version=2")) {
      await(
          () ->
              awaitInstances(1).stream()
                  .anyMatch(found -> found.getMetadata().containsKey("version")));
    }
  }

  @Test
  void loadBalancerCacheIsOffUnlessConfigured() {
    assertEquals("false", observer.getEnvironment().getProperty(CACHE));
    try (var web = instance(Application.class, CACHE + "=true")) {
      assertEquals("true", web.getEnvironment().getProperty(CACHE));
    }
  }
}
