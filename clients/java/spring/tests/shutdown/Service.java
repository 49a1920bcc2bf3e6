package org.example.shutdown;

import java.util.concurrent.ThreadFactory;
import org.example.tenure.Tenure;
import org.example.tenure.spring.TenureAutoConfiguration;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.autoconfigure.context.LifecycleAutoConfiguration;
import org.springframework.boot.autoconfigure.task.TaskExecutionAutoConfiguration;
import org.springframework.boot.autoconfigure.task.TaskSchedulingAutoConfiguration;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.env.Environment;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** The application of table.py. It imports only what a row needs, so that it starts quickly. */
@EnableScheduling
@Import({Workers.class, Leader.class, Service.Web.class})
@ImportAutoConfiguration({
  LifecycleAutoConfiguration.class,
  TaskExecutionAutoConfiguration.class,
  TaskSchedulingAutoConfiguration.class,
  TenureAutoConfiguration.class
})
public class Service {
  /** A bean that Spring destroys, like a connection pool. */
  static final class Database implements AutoCloseable {
    private volatile boolean isClosed;

    @Override
    public void close() {
      isClosed = true;
    }
  }

  @EnableAutoConfiguration(
      excludeName =
          "org.springframework.boot.integration.autoconfigure.IntegrationAutoConfiguration")
  @ConditionalOnProperty(name = "worker", havingValue = "request")
  @RestController
  record Web(Work work, Environment row) {
    @PostMapping("/")
    void handle() throws Exception {
      work.enter(row.getRequiredProperty("state"));
    }
  }

  public static void main(String[] arguments) {
    SpringApplication.run(Service.class, arguments);
    Work.print("started");
  }

  /** Creates the database after the client, so that Spring by itself would destroy it first. */
  @Bean
  static Work work(Tenure tenure, Database database, Component connections, Environment row) {
    boolean needsConnections = row.containsProperty("connections");
    Runnable resource =
        () -> {
          if (database.isClosed || (needsConnections && !connections.isRunning())) {
            throw new IllegalStateException("the resource is closed");
          }
        };

    boolean isVirtual = row.getRequiredProperty("spring.threads.virtual.enabled", Boolean.class);
    ThreadFactory threads = (isVirtual ? Thread.ofVirtual() : Thread.ofPlatform()).factory();
    return new Work(tenure, row.getRequiredProperty("name"), resource, threads);
  }

  @Bean
  static Database database() {
    return new Database();
  }

  /** Stops in the phase of Redis's connection factory. */
  @Bean
  static Component connections() {
    return new Component(0);
  }

  /** By default, stops in the phase of Spring Integration's inbound adapters. */
  @Bean
  static Component adapter(@Value("${phase:" + SmartLifecycle.DEFAULT_PHASE / 2 + "}") int phase) {
    return new Component(phase);
  }
}
