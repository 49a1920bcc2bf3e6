package org.example.tenure.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.File;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.Set;
import java.util.stream.Stream;
import net.javacrumbs.shedlock.core.LockProvider;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.boot.SpringApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.env.Environment;
import org.springframework.integration.support.locks.DefaultLockRegistry;
import org.springframework.integration.support.locks.LockRegistry;

@Timeout(180)
class AutoConfigurationTest {
  @ParameterizedTest
  @CsvSource({
    "tenure.endpoints=, tenure.endpoints is not set",
    "tenure.endpoints=127.0.0.1:port, 127.0.0.1:port",
    "tenure.endpoint=127.0.0.1, tenure.endpoint",
    "tenure.ordered-endpoints=maybe, invalid boolean value",
    "tenure.ttl=soon, soon",
    "tenure.ttl=0, ttl",
    "tenure.ttl=15000, tenure.ttl needs a unit",
    "tenure.timeout=500, tenure.timeout needs a unit",
    "tenure.shutdown-grace=10, tenure.shutdown-grace needs a unit",
    "tenure.discovery.shutdown-delay=2000, shutdown-delay needs a unit",
    "tenure.shutdown-grace=-1s, tenure.shutdown-grace",
    "tenure.check-interval=0, tenure.check-interval",
    "tenure.ssl.bundle=web, not both",
    "tenure.user=guest, tenure.password",
    "tenure.password=secret, tenure.user",
    "tenure.key=, tenure.key",
    "tenure.cacert=missing.pem, missing.pem",
    "tenure.discovery.port=65536, 65536",
    "tenure.discovery.metadata.weight=heavy, weight must be",
    "spring.application.name=, spring.application.name"
  })
  void badPropertyFailsTheStart(String property, String expected) {
    var error =
        assertThrows(
            RuntimeException.class,
            () -> DiscoveryTest.instance(Application.class, property).close());

    String message = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
    assertTrue(message.toLowerCase(Locale.ROOT).contains(expected), message);
  }

  @ParameterizedTest
  @CsvSource({
    "shedlock|spring-boot-(health|actuator)|micrometer-core, tenureLockProvider, tenureLockRegistry",
    "spring-cloud, tenureDiscoveryClient, tenureRegistrationLifecycle",
    "spring-integration|spring-tx|reactor|reactive, tenureLockRegistry, tenureDiscoveryClient"
  })
  void startsWithoutAnOptionalDependency(String jars, String absent, String present)
      throws Exception {
    List<URL> kept = new ArrayList<>();
    for (String path : System.getProperty("java.class.path").split(File.pathSeparator, -1)) {
      if (!new File(path).getName().matches("(" + jars + ").*")) {
        kept.add(new File(path).toURI().toURL());
      }
    }
    Object arguments =
        SecuredServer.SHARED.arguments(
            "tenure.discovery.enabled=true", "tenure.discovery.service=web");

    // A loader that only filters names would still link this module against the hidden classes.
    ClassLoader original = Thread.currentThread().getContextClassLoader();
    var loader = new URLClassLoader(kept.toArray(URL[]::new), ClassLoader.getPlatformClassLoader());
    Thread.currentThread().setContextClassLoader(loader);
    try {
      var method = loader.loadClass(Application.class.getName()).getMethod("beans", String[].class);
      var beans = (List<?>) method.invoke(null, arguments);
      assertTrue(beans.contains(present) && !beans.contains(absent), beans.toString());
    } finally {
      Thread.currentThread().setContextClassLoader(original);
    }
  }

  @Test
  void shedLockNeedsAPrefix() {
    var application = new SpringApplication(Application.class);
    String[] arguments =
        Stream.of(SecuredServer.SHARED.arguments())
            .filter(argument -> !argument.contains("shedlock-prefix"))
            .toArray(String[]::new);

    var error = assertThrows(RuntimeException.class, () -> application.run(arguments).close());
    String message = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
    assertTrue(message.contains("their default, shedlock/"), message);
  }

  @Test
  void discoveryIsOffByDefault() {
    assertEquals(
        Set.of(
            "tenure",
            "tenureClientLifecycle",
            "tenureLatchLifecycle",
            "tenureLockProvider",
            "tenureLockRegistry",
            "tenureTransactionGuard",
            "tenureClusterMonitor",
            "tenureHealthIndicator",
            "tenureReadiness",
            "tenureMeterBinder"),
        Set.copyOf(Application.beans(SecuredServer.SHARED.arguments())));
  }

  @Test
  void disabledModuleHasNoBeans() {
    assertEquals(
        List.of(),
        Application.beans(
            SecuredServer.SHARED.arguments(
                "tenure.enabled=false", "tenure.discovery.enabled=true")));
  }

  @Test
  void propertiesHaveMetadata() throws Exception {
    String metadata =
        Files.readString(Path.of("target/classes/META-INF/spring-configuration-metadata.json"));
    for (String text :
        List.of("tenure.ssl.bundle", "tenure.discovery.port", "Published port.", "15s")) {
      assertTrue(metadata.contains(text), text);
    }
  }

  static class OwnBeans {
    @Bean
    Tenure client(Environment environment) {
      return Tenure.connect(environment.getRequiredProperty("tenure.endpoints"));
    }

    @Bean
    LockProvider provider() {
      return task -> Optional.empty();
    }

    @Bean
    DefaultLockRegistry registry() {
      return new DefaultLockRegistry();
    }
  }

  @Test
  void ownBeansTakePrecedence() {
    try (var context = Application.start(OwnBeans.class)) {
      assertSame(context.getBean("client"), context.getBean(Tenure.class));
      assertSame(context.getBean("provider"), context.getBean(LockProvider.class));
      assertSame(context.getBean("registry"), context.getBean(LockRegistry.class));
    }
  }

  @ParameterizedTest
  @CsvSource({"guest, secret", "guest:secret, ''"})
  void passwordSelectsTheUser(String user, String password) throws Exception {
    SecuredServer.SHARED.administer("grant guest keys guest/");

    try (var context = Application.start("tenure.user=" + user, "tenure.password=" + password)) {
      assertTrue(context.getBean(Tenure.class).kv().put("guest/key", "value") > 0);
      assertFalse(context.getBean(TenureProperties.class).toString().contains("secret"));
    }
  }
}
