package org.example.tenure.spring;

import org.example.tenure.Tenure;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.cloud.client.ConditionalOnReactiveDiscoveryEnabled;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.serviceregistry.AutoServiceRegistration;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.client.serviceregistry.ServiceRegistry;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import reactor.core.publisher.Flux;

/**
 * Discovery and registration for Spring Cloud. They are off by default, so that an application can
 * move its locks to Tenure and keep another registry.
 */
@AutoConfiguration(
    after = TenureAutoConfiguration.class,
    beforeName = {
      "org.springframework.cloud.client.CommonsClientAutoConfiguration",
      "org.springframework.cloud.client.ReactiveCommonsClientAutoConfiguration",
      "org.springframework.cloud.client.serviceregistry.ServiceRegistryAutoConfiguration"
    })
@ConditionalOnClass(DiscoveryClient.class)
@ConditionalOnProperty("tenure.discovery.enabled")
@ConditionalOnProperty(
    name = {"tenure.enabled", "spring.cloud.discovery.enabled"},
    matchIfMissing = true)
public final class TenureDiscoveryAutoConfiguration {
  @Bean
  @ConditionalOnMissingBean
  @ConditionalOnProperty(name = "spring.cloud.discovery.blocking.enabled", matchIfMissing = true)
  TenureDiscoveryClient tenureDiscoveryClient(Tenure tenure) {
    return new TenureDiscoveryClient(tenure);
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(Flux.class)
  @ConditionalOnReactiveDiscoveryEnabled
  static class Reactive {
    @Bean
    @ConditionalOnMissingBean
    TenureReactiveDiscoveryClient tenureReactiveDiscoveryClient(Tenure tenure) {
      return new TenureReactiveDiscoveryClient(tenure);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnMissingBean(ServiceRegistry.class)
  @ConditionalOnProperty(name = "tenure.discovery.register", matchIfMissing = true)
  static class Registry {
    private static final String AUTOMATIC =
        "spring.cloud.service-registry.auto-registration.enabled";

    @Bean
    TenureServiceRegistry tenureServiceRegistry(Tenure tenure, TenureProperties properties) {
      return new TenureServiceRegistry(tenure, properties.parsedTtl());
    }

    @Bean
    @ConditionalOnMissingBean
    @ConditionalOnProperty(name = AUTOMATIC, matchIfMissing = true)
    Registration tenureRegistration(TenureProperties properties, Environment environment) {
      return new LocalInstance(properties.discovery(), environment);
    }

    @Bean
    @ConditionalOnMissingBean(AutoServiceRegistration.class)
    @ConditionalOnProperty(name = AUTOMATIC, matchIfMissing = true)
    RegistrationLifecycle tenureRegistrationLifecycle(
        TenureServiceRegistry registry,
        Registration instance,
        TenureProperties properties,
        ApplicationEventPublisher events) {
      return new RegistrationLifecycle(
          registry, instance, properties.discovery().parsedShutdownDelay(), events);
    }
  }
}
