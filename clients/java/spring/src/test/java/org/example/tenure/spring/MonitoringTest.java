package org.example.tenure.spring;

import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.simple.SimpleMeterRegistry;
import java.util.List;
import java.util.Map;
import org.example.tenure.Held;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.boot.health.actuate.endpoint.HealthEndpoint;
import org.springframework.boot.ssl.SslBundleRegistry;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.env.MapPropertySource;
import org.springframework.core.env.StandardEnvironment;

@Timeout(180)
class MonitoringTest {
  static String status(ConfigurableApplicationContext context) {
    return context.getBean(HealthEndpoint.class).healthForPath("tenure").getStatus().getCode();
  }

  @Test
  void wrongPasswordIsDownButStarts() throws Exception {
    try (var context = Application.start("tenure.user=guest", "tenure.password=mistyped")) {
      await(() -> status(context).equals("DOWN"));
    }
  }

  @Test
  void healthFollowsAnOutage() throws Exception {
    try (var context =
        DiscoveryTest.instance(
            Application.class, "tenure.check-interval=50ms", "tenure.timeout=1s")) {
      await(() -> status(context).equals("UP"));
      try (var outage = SecuredServer.SHARED.freeze()) {
        await(() -> status(context).equals("UNKNOWN"));
        assertEquals("UP", context.getBean(HealthEndpoint.class).health().getStatus().getCode());
      }
      await(() -> status(context).equals("UP"));
    }
  }

  @Test
  void healthOfALimitedUserIsUpAndNeverWaits() throws Exception {
    try (var context = DiscoveryTest.instance(Application.class, "tenure.timeout=1h")) {
      HealthEndpoint health = context.getBean(HealthEndpoint.class);
      await(() -> status(context).equals("UP"));
      try (var outage = SecuredServer.SHARED.freeze()) {
        assertEquals("UP", health.healthForPath("discoveryComposite").getStatus().getCode());
        assertEquals("UP", status(context));
      }
    }
  }

  @Test
  void metersCountGrants() throws Exception {
    try (var context = Application.start()) {
      var meters = new SimpleMeterRegistry();
      context.getBean(MeterBinder.class).bindTo(meters);
      var lock = context.getBean(Tenure.class).lock("app/metered");
      lock.acquire().close();
      Held lost = lock.acquire();
      SecuredServer.SHARED.revoke(lost);
      lost.release();

      try (Held held = lock.acquire()) {
        assertEquals(1, meters.get("tenure.grants.held").gauge().value());
        assertEquals(3, meters.get("tenure.grants.acquired").functionCounter().count());
        assertEquals(1, meters.get("tenure.grants.lost").functionCounter().count());
        await(() -> meters.get("tenure.up").gauge().value() == 1);
      }
    }
  }

  @Test
  void sslBundleIsUsedAndReloaded() throws Exception {
    String pem = "spring.ssl.bundle.pem.";
    try (var context =
        Application.start(
            "tenure.cacert=",
            "tenure.cert=",
            "tenure.key=",
            "tenure.check-interval=50ms",
            "tenure.ssl.bundle=old",
            pem + "old.truststore.certificate=" + SecuredServer.SHARED.file("root.crt"),
            pem + "new.truststore.certificate=" + SecuredServer.SHARED.file("ca.crt"),
            pem + "new.keystore.certificate=" + SecuredServer.SHARED.file("app.crt"),
            pem + "new.keystore.private-key=" + SecuredServer.SHARED.file("app.key"))) {
      await(() -> status(context).equals("DOWN"));

      context
          .getBean(SslBundleRegistry.class)
          .updateBundle("old", context.getBean(SslBundles.class).getBundle("new"));
      await(() -> status(context).equals("UP"));
    }
  }

  @ParameterizedTest
  @CsvSource({
    "3.4.13, tenure.enabled, Spring Boot 3.4.13",
    "3.5.0, tenure.discovery.enabled, Spring Cloud",
    "4.0.0, tenure.shedlock-quick-takeover, shedlock-spring",
    "4.0.0, tenure.lock-registry-prefix, spring-integration-core"
  })
  void unsuitableClassPathIsReported(String boot, String property, String expected) {
    var environment = new StandardEnvironment();
    environment
        .getPropertySources()
        .addFirst(new MapPropertySource("test", Map.of(property, "true")));

    List<String> problems = ClassPathReport.problems(environment, boot, name -> false);
    assertTrue(problems.size() == 1 && problems.get(0).contains(expected), problems.toString());
    assertEquals(List.of(), ClassPathReport.problems(environment, "4.2.0", name -> true));
  }
}
