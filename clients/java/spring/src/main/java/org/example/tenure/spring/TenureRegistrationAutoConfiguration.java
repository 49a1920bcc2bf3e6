package org.example.tenure.spring;

import org.example.tenure.Tenure;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.core.env.Environment;

/**
 * The registration of an application that has no Spring Cloud, or whose {@code ServiceRegistry}
 * belongs to another system.
 */
@AutoConfiguration(afterName = "org.example.tenure.spring.TenureDiscoveryAutoConfiguration")
@Conditional(Switches.OnDiscovery.class)
@ConditionalOnProperty(
    name = {"tenure.discovery.register", RegistrationLifecycle.AUTOMATIC},
    matchIfMissing = true)
@ConditionalOnMissingBean(type = "org.example.tenure.spring.TenureServiceRegistry")
@ConditionalOnBean(ClusterMonitor.class)
public final class TenureRegistrationAutoConfiguration {
  @Bean
  RegistrationLifecycle tenureRegistrationLifecycle(
      Tenure tenure,
      TenureProperties properties,
      Environment environment,
      ObjectProvider<Readiness> readiness,
      ConfigurableApplicationContext context) {
    return new RegistrationLifecycle(
        new Registrar(tenure, properties.parsedTtl()),
        () -> new LocalInstance(properties.discovery(), environment).describe(),
        properties.discovery(),
        readiness,
        context);
  }
}
