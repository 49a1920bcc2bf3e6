package org.example.tenure.spring;

import java.util.EnumSet;
import java.util.Set;
import net.javacrumbs.shedlock.core.LockProvider;
import org.example.tenure.Tenure;
import org.example.tenure.spring.TenureLockProvider.Option;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.integration.support.locks.LockRegistry;
import org.springframework.transaction.TransactionExecutionListener;

/** The client, the lifecycles, and the lock adapters for the frameworks on the class path. */
@AutoConfiguration
@ConditionalOnProperty(name = "tenure.enabled", matchIfMissing = true)
@EnableConfigurationProperties(TenureProperties.class)
public final class TenureAutoConfiguration {
  private TenureAutoConfiguration() {}

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnMissingBean(Tenure.class)
  static class Client {
    @Bean
    Tenure tenure(TenureProperties properties, BeanFactory beans) {
      return properties.newClient(beans);
    }
  }

  @Configuration(proxyBeanMethods = false)
  static class Lifecycles {
    @Bean
    ClientLifecycle tenureClientLifecycle(
        ConfigurableApplicationContext context, TenureProperties properties) {
      return new ClientLifecycle(context, properties.parsedShutdownGrace());
    }

    @Bean(LatchLifecycle.NAME)
    LatchLifecycle tenureLatchLifecycle(
        ConfigurableListableBeanFactory beans, TenureProperties properties) {
      return new LatchLifecycle(beans, properties.parsedShutdownGrace());
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockProvider.class)
  static class ShedLock {
    @Bean
    @ConditionalOnMissingBean(LockProvider.class)
    TenureLockProvider tenureLockProvider(Tenure tenure, TenureProperties properties) {
      String prefix = properties.shedlockPrefix();
      if (prefix == null) {
        throw new IllegalArgumentException(
            "set tenure.shedlock-prefix to a prefix that only this application uses, such as"
                + " shedlock/billing/, or applications skip each other's tasks of the same name. If"
                + " instances of 0.8.0 or earlier run, set it to their default, shedlock/");
      }

      Set<Option> options = EnumSet.noneOf(Option.class);
      if (properties.shedlockQuickTakeover()) {
        options.add(Option.QUICK_TAKEOVER);
      }
      if (properties.shedlockEnforceAtMostFor()) {
        options.add(Option.ENFORCE_AT_MOST_FOR);
      }
      return new TenureLockProvider(tenure, prefix, options);
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(LockRegistry.class)
  static class Integration {
    @Bean
    @ConditionalOnMissingBean(LockRegistry.class)
    TenureLockRegistry tenureLockRegistry(Tenure tenure, TenureProperties properties) {
      return new TenureLockRegistry(tenure, properties.lockRegistryPrefix());
    }
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(TransactionExecutionListener.class)
  @ConditionalOnProperty(name = "tenure.guard-transactions", matchIfMissing = true)
  static class Transactions {
    @Bean
    static TransactionGuard tenureTransactionGuard() {
      return new TransactionGuard();
    }
  }
}
