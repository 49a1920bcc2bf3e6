package org.example.tenure.spring;

import java.util.Objects;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.health.actuate.endpoint.HealthEndpoint;
import org.springframework.boot.health.actuate.endpoint.HealthEndpointGroups;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;

/** The link to the Actuator of Boot 4. */
@Configuration(proxyBeanMethods = false)
@ConditionalOnClass(
    value = HealthIndicator.class,
    name = "org.springframework.boot.actuate.endpoint.EndpointId")
final class Boot4Health {
  @Bean
  @Conditional(Switches.OnHealth.class)
  @ConditionalOnMissingBean(name = {"tenureHealthIndicator", "tenureHealthContributor"})
  HealthIndicator tenureHealthIndicator(
      ClusterMonitor monitor, ObjectProvider<RegistrationLifecycle> registration) {
    return () -> {
      ClusterMonitor.State state = monitor.health(registration);
      return Health.status(state.status()).withDetails(state.details()).build();
    };
  }

  @Bean
  Readiness tenureReadiness(
      ObjectProvider<HealthEndpoint> endpoint, ObjectProvider<HealthEndpointGroups> groups) {
    return new Readiness() {
      @Override
      public boolean exists() {
        return endpoint.getIfUnique() != null
            && groups.stream().anyMatch(all -> all.get(GROUP) != null);
      }

      @Override
      public boolean passes() {
        var health = endpoint.getObject().healthForPath(GROUP);
        var codes = Objects.requireNonNull(groups.getObject().get(GROUP)).getHttpCodeStatusMapper();
        return health == null || codes.getStatusCode(health.getStatus()) < 400;
      }
    };
  }
}
