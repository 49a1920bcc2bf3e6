package org.example.tenure.spring;

import org.springframework.context.annotation.Condition;
import org.springframework.context.annotation.ConditionContext;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotatedTypeMetadata;

/**
 * Conditions on several properties. Before 3.5, Boot silently ignores a repeated {@code
 * ConditionalOnProperty}.
 */
final class Switches {
  private Switches() {}

  static boolean isOn(Environment environment, String property, boolean byDefault) {
    String value = environment.getProperty(property);
    return value == null ? byDefault : !value.equalsIgnoreCase("false");
  }

  static boolean hasDiscovery(Environment environment) {
    return isOn(environment, "tenure.enabled", true)
        && isOn(environment, "tenure.discovery.enabled", false)
        && isOn(environment, "spring.cloud.discovery.enabled", true);
  }

  static final class OnDiscovery implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      return hasDiscovery(context.getEnvironment());
    }
  }

  static final class OnHealth implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      Environment environment = context.getEnvironment();
      boolean byDefault = isOn(environment, "management.health.defaults.enabled", true);
      return isOn(environment, "management.health.tenure.enabled", byDefault);
    }
  }
}
