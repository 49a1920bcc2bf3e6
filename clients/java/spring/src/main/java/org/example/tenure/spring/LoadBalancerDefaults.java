package org.example.tenure.spring;

import java.util.Map;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.MapPropertySource;

/**
 * A default that disables the load balancer's cache. The cache would keep a stopped instance for 35
 * seconds, whereas the client has the current instances in memory.
 */
final class LoadBalancerDefaults
    implements ApplicationContextInitializer<ConfigurableApplicationContext> {
  @Override
  public void initialize(ConfigurableApplicationContext context) {
    ConfigurableEnvironment environment = context.getEnvironment();
    Binder binder = Binder.get(environment);
    String cache = "spring.cloud.loadbalancer.cache.enabled";

    if (binder.bind("tenure.enabled", Boolean.class).orElseGet(() -> true)
        && binder.bind("tenure.discovery.enabled", Boolean.class).orElseGet(() -> false)
        && !environment.containsProperty(cache)) {
      environment
          .getPropertySources()
          .addLast(new MapPropertySource("tenureDefaults", Map.of(cache, false)));
    }
  }
}
