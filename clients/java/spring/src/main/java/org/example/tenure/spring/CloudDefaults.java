package org.example.tenure.spring;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.MapPropertySource;

/** Defaults that disable features of Spring Cloud which do not suit Tenure's discovery. */
final class CloudDefaults implements ApplicationContextInitializer<ConfigurableApplicationContext> {
  private static final List<String> DISABLED =
      List.of(
          // It keeps a stopped instance for 35 s, whereas the client has the current ones in
          // memory.
          "spring.cloud.loadbalancer.cache.enabled",
          // It blocks during an outage, and fails for a user who may not read all services.
          "spring.cloud.discovery.client.health-indicator.use-services-query");

  @Override
  public void initialize(ConfigurableApplicationContext context) {
    ConfigurableEnvironment environment = context.getEnvironment();
    if (!Switches.hasDiscovery(environment)) {
      return;
    }

    Map<String, Object> defaults = new HashMap<>();
    DISABLED.stream()
        .filter(name -> !environment.containsProperty(name))
        .forEach(name -> defaults.put(name, false));
    environment.getPropertySources().addLast(new MapPropertySource("tenureDefaults", defaults));
  }
}
