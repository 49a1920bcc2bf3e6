package org.example.tenure.spring;

import io.micrometer.core.instrument.FunctionCounter;
import io.micrometer.core.instrument.Gauge;
import io.micrometer.core.instrument.binder.MeterBinder;
import java.util.List;
import org.example.tenure.Statistics;
import org.example.tenure.Tenure;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnSingleCandidate;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;

/** The check of the connection, with a health indicator and meters. */
@AutoConfiguration(after = TenureAutoConfiguration.class)
@ConditionalOnBean(TenureProperties.class)
@ConditionalOnSingleCandidate(Tenure.class)
@Import({Boot3Health.class, Boot4Health.class})
public final class TenureMonitoringAutoConfiguration {
  @Bean
  ClusterMonitor tenureClusterMonitor(
      Tenure tenure, TenureProperties properties, List<ClusterMonitor.Listener> listeners) {
    return new ClusterMonitor(tenure, properties.parsedCheckInterval(), listeners);
  }

  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(MeterBinder.class)
  static class Meters {
    @Bean
    MeterBinder tenureMeterBinder(Tenure tenure, ClusterMonitor monitor) {
      return registry -> {
        Gauge.builder("tenure.up", () -> monitor.state().isUp() ? 1 : 0)
            .description("Whether the last check of the connection succeeded")
            .register(registry);
        Gauge.builder("tenure.grants.held", tenure.statistics(), Statistics::held)
            .description("Locks, permits and terms that are held")
            .register(registry);
        FunctionCounter.builder("tenure.grants.acquired", tenure.statistics(), Statistics::acquired)
            .description("Locks, permits and terms that were granted")
            .register(registry);
        FunctionCounter.builder("tenure.grants.lost", tenure.statistics(), Statistics::lost)
            .description("Grants that ended before their release")
            .register(registry);
      };
    }
  }
}
