package org.example.tenure.spring;

import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.lang.reflect.Proxy;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.discovery.event.HeartbeatEvent;
import org.springframework.cloud.client.discovery.event.HeartbeatMonitor;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.client.serviceregistry.ServiceRegistry;
import org.springframework.cloud.consul.serviceregistry.ConsulAutoServiceRegistration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.event.ContextClosedEvent;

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
            "tenure.discovery.readiness-interval=50ms",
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

      try (var outage = SecuredServer.SHARED.freeze();
          var reactive = new TenureReactiveDiscoveryClient(observer.getBean(Tenure.class))) {
        assertEquals(List.of(found), reactive.getInstances("web").collectList().block());
      }
    }
  }

  @Test
  void portStaysOpenForTheDelayThatTheClusterGives() throws Exception {
    long began;
    try (var web =
        Application.start(
            Application.class,
            "spring.application.name=web",
            "local.server.port=8080",
            "tenure.discovery.enabled=true")) {
      awaitInstances(1);
      began = System.nanoTime();
    }
    Duration waited = Duration.ofNanos(System.nanoTime() - began);
    assertTrue(waited.toSeconds() >= 2, waited.toString());
  }

  @Test
  void applicationThatStartsInAnOutageRegistersAfterIt() throws Exception {
    ConfigurableApplicationContext started;
    try (var outage = SecuredServer.SHARED.freeze()) {
      started = instance(Application.class, "tenure.timeout=2s", "tenure.check-interval=50ms");
    }

    try (var web = started) {
      awaitInstances(1);
      await(() -> MonitoringTest.status(web).equals("UP"));
    }
  }

  /** Leaves the registration to the lifecycle that needs no Spring Cloud. */
  static class OtherRegistry {
    @Bean
    ServiceRegistry<?> otherRegistry() {
      return (ServiceRegistry<?>)
          Proxy.newProxyInstance(
              getClass().getClassLoader(),
              new Class<?>[] {ServiceRegistry.class},
              (proxy, method, arguments) ->
                  method.getDeclaringClass() == Object.class
                      ? method.invoke(this, arguments)
                      : null);
    }
  }

  @Test
  void refusedRegistrationIsDown() throws Exception {
    try (var web = instance(OtherRegistry.class, "tenure.discovery.service=forbidden")) {
      await(() -> web.getBean(ClusterMonitor.class).state().isUp());
      assertEquals("DOWN", MonitoringTest.status(web));
    }
  }

  @Test
  void servicesAreListed() {
    try (var web =
        instance(
            Application.class,
            "tenure.cert=" + SecuredServer.SHARED.file("root.crt"),
            "tenure.key=" + SecuredServer.SHARED.file("root.key"))) {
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
        var web = instance(SlowStart.class, "tenure.discovery.readiness-interval=0")) {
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

  static class Store {
    volatile String status = "UP";

    @Bean
    HealthIndicator database() {
      return () -> Health.status(status).build();
    }
  }

  @Test
  void trafficFollowsTheReadinessGroup() throws Exception {
    try (var web =
        instance(Store.class, "management.endpoint.health.group.readiness.include=database")) {
      awaitInstances(1);
      web.getBean(Store.class).status = "DOWN";
      awaitInstances(0);
      web.getBean(Store.class).status = "UP";
      awaitInstances(1);
    }
  }

  @Test
  void orderlyShutdownIsNoFailure() throws Exception {
    SecuredServer.SHARED.administer("grant app service orderly");
    var web = instance(Application.class, "spring.application.name=orderly");
    await(() -> !observer.getBean(DiscoveryClient.class).getInstances("orderly").isEmpty());

    // It must leave before slow steps of the shutdown let its readiness group fail. A service stays
    // listed if an instance has left as failed.
    Callable<Boolean> isGone =
        () -> !SecuredServer.SHARED.administer("ls services").contains("orderly");
    var hasLeft = new AtomicBoolean();
    web.addApplicationListener(event -> {
      if (event instanceof ContextClosedEvent) {
        assertDoesNotThrow(() -> await(isGone));
        hasLeft.set(true);
      }
    });

    // A web server's context does this as it closes.
    AvailabilityChangeEvent.publish(web, ReadinessState.REFUSING_TRAFFIC);
    web.close();
    assertTrue(hasLeft.get());
  }

  @Test
  void outOfServiceIsNoFailure() throws Exception {
    try (var web = instance(Application.class)) {
      awaitInstances(1);
      var self = web.getBean(Registration.class);
      web.getBean(TenureServiceRegistry.class).setStatus(self, "OUT_OF_SERVICE");
      awaitInstances(0);

      String shown = SecuredServer.SHARED.administer("show web");
      assertTrue(shown.contains(" starting "), shown);
    }
  }

  static class FailedStart {
    @Bean
    ApplicationRunner migrate() {
      return _ -> {
        throw new ArithmeticException("made up");
      };
    }
  }

  @Test
  void failedStartIsAFailure() throws Exception {
    SecuredServer.SHARED.administer("grant app service broken");
    assertThrows(
        ArithmeticException.class,
        () -> instance(FailedStart.class, "spring.application.name=broken"));

    String shown = SecuredServer.SHARED.administer("show broken");
    SecuredServer.SHARED.administer("retire service broken");
    assertTrue(shown.contains(" critical ") && shown.contains("service-down"), shown);
  }

  @Test
  void heartbeatsMakeAGatewayRefresh() throws Exception {
    try (var gateway = instance(Application.class, "tenure.check-interval=50ms")) {
      var monitor = new HeartbeatMonitor();
      var refreshes = new AtomicInteger();
      gateway.addApplicationListener(event -> {
        if (event instanceof HeartbeatEvent heartbeat && monitor.update(heartbeat.getValue())) {
          refreshes.incrementAndGet();
        }
      });
      await(() -> refreshes.get() >= 2);
    }
  }

  @Test
  void registersInConsulToo() throws Exception {
    var calls = new LinkedBlockingQueue<String>();
    var consul = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
    consul.createContext(
        "/",
        exchange -> {
          calls.add(exchange.getRequestURI().getPath());
          exchange.sendResponseHeaders(200, -1);
          exchange.close();
        });
    consul.start();

    try (var web =
        instance(
            Application.class,
            "spring.cloud.consul.enabled=true",
            "spring.cloud.consul.host=127.0.0.1",
            "spring.cloud.consul.port=" + consul.getAddress().getPort(),
            "spring.cloud.consul.discovery.port=9090",
            "management.endpoints.web.exposure.include=health,serviceregistry")) {
      // A web server's start would do this.
      web.getBean(ConsulAutoServiceRegistration.class).start();
      assertTrue(calls.contains("/v1/agent/service/register"));
      assertEquals(8080, awaitInstances(1).get(0).getPort());
    } finally {
      consul.stop(0);
    }
  }

  private static long watches() {
    return Thread.getAllStackTraces().values().stream()
        .filter(stack ->
            Stream.of(stack).anyMatch(frame -> frame.getClassName().endsWith(".ServiceWatch")))
        .count();
  }

  @Test
  void watchesOfUnknownServicesAreLimited() throws Exception {
    int keptByTheClient = 64;
    SecuredServer.SHARED.administer("grant app service unknown/ --read");
    long before = watches();
    try (var discovery = new TenureDiscoveryClient(observer.getBean(Tenure.class))) {
      for (int i = 0; i < 110; i++) {
        assertEquals(List.of(), discovery.getInstances("unknown/" + i));
      }
      await(() -> watches() <= before + 32 + keptByTheClient);
      assertTrue(watches() >= 32);
    }
    await(() -> watches() <= before + keptByTheClient);
  }

  @Test
  void restartReplacesAnInstanceThatStillCountsAsAlive() throws Exception {
    try (var old = instance(Application.class);
        var restarted = instance(Application.class, "tenure.discovery.metadata.version=2")) {
      await(() ->
          awaitInstances(1).stream().anyMatch(found -> found.getMetadata().containsKey("version")));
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
