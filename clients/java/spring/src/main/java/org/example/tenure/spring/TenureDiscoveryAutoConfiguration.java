package org.example.tenure.spring;

import java.util.Objects;
import org.example.tenure.Tenure;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.cloud.client.ConditionalOnReactiveDiscoveryEnabled;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.discovery.event.HeartbeatEvent;
import org.springframework.cloud.client.discovery.event.InstanceRegisteredEvent;
import org.springframework.cloud.client.serviceregistry.AutoServiceRegistration;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.cloud.client.serviceregistry.ServiceRegistry;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Fallback;
import org.springframework.core.env.Environment;
import org.springframework.util.Assert;
import reactor.core.publisher.Flux;

/**
 * Discovery and registration for Spring Cloud. They are off by default, so that an application can
 * move its locks to Tenure and keep another registry.
 */
@AutoConfiguration(
    after = TenureMonitoringAutoConfiguration.class,
    beforeName = {
      "org.springframework.cloud.client.CommonsClientAutoConfiguration",
      "org.springframework.cloud.client.ReactiveCommonsClientAutoConfiguration",
      "org.springframework.cloud.client.serviceregistry.ServiceRegistryAutoConfiguration",
      "org.springframework.cloud.consul.serviceregistry.ConsulServiceRegistryAutoConfiguration"
    })
@ConditionalOnClass(DiscoveryClient.class)
@Conditional(Switches.OnDiscovery.class)
public final class TenureDiscoveryAutoConfiguration {
  @Bean
  @ConditionalOnMissingBean
  @ConditionalOnProperty(name = "spring.cloud.discovery.blocking.enabled", matchIfMissing = true)
  TenureDiscoveryClient tenureDiscoveryClient(Tenure tenure) {
    return new TenureDiscoveryClient(tenure);
  }

  /**
   * Makes Spring Cloud Gateway read the services again. Watching their names would not suffice,
   * because a route also needs an instance that is ready.
   */
  @Bean
  ClusterMonitor.Listener tenureDiscoveryHeartbeat(ConfigurableApplicationContext context) {
    return () -> {
      if (context.isRunning() && !context.isClosed()) {
        context.publishEvent(new HeartbeatEvent(this, System.nanoTime()));
      }
    };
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

  /** Spring Cloud injects one bean of each type, so these yield to those of a second registry. */
  @Configuration(proxyBeanMethods = false)
  @ConditionalOnMissingBean(ServiceRegistry.class)
  @ConditionalOnProperty(name = "tenure.discovery.register", matchIfMissing = true)
  static class Registry {
    @Bean
    @Fallback
    TenureServiceRegistry tenureServiceRegistry(Tenure tenure, TenureProperties properties) {
      return new TenureServiceRegistry(tenure, properties.parsedTtl());
    }

    @Bean
    @Fallback
    @ConditionalOnMissingBean(Registration.class)
    @ConditionalOnProperty(name = RegistrationLifecycle.AUTOMATIC, matchIfMissing = true)
    CloudInstance tenureRegistration(TenureProperties properties, Environment environment) {
      return new CloudInstance(properties.discovery(), environment);
    }

    @Bean
    @Fallback
    @ConditionalOnMissingBean(AutoServiceRegistration.class)
    @ConditionalOnProperty(name = RegistrationLifecycle.AUTOMATIC, matchIfMissing = true)
    CloudLifecycle tenureRegistrationLifecycle(
        TenureServiceRegistry registry,
        ObjectProvider<CloudInstance> own,
        ObjectProvider<Registration> custom,
        TenureProperties properties,
        ObjectProvider<Readiness> readiness,
        ConfigurableApplicationContext context) {
      Registration instance =
          Objects.requireNonNullElseGet(own.getIfAvailable(), custom::getObject);
      return new CloudLifecycle(registry, instance, properties, readiness, context);
    }
  }

  static final class CloudInstance extends LocalInstance implements Registration {
    CloudInstance(TenureProperties.Discovery properties, Environment environment) {
      super(properties, environment);
      Assert.state(!getHost().isEmpty(), "no address found; set tenure.discovery.host");
    }
  }

  static final class CloudLifecycle extends RegistrationLifecycle
      implements AutoServiceRegistration {
    CloudLifecycle(
        TenureServiceRegistry registry,
        Registration instance,
        TenureProperties properties,
        ObjectProvider<Readiness> readiness,
        ConfigurableApplicationContext context) {
      super(
          registry.registrar,
          () -> TenureServiceRegistry.describe(instance),
          properties.discovery(),
          readiness,
          context);
      isRequired = true;
      announcement = () -> context.publishEvent(new InstanceRegisteredEvent<>(this, instance));
    }
  }
}
