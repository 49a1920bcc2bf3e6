package org.example.reports;

import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.example.tenure.spring.TenureLockProvider;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.cloud.client.serviceregistry.Registration;
import org.springframework.context.annotation.Bean;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** A service whose instances share a scheduled job and call each other. */
@SpringBootApplication
@EnableScheduling
@EnableSchedulerLock(defaultLockAtMostFor = "1m")
public class Reports {
  public static void main(String[] arguments) {
    SpringApplication.run(Reports.class, arguments);
  }

  @Bean
  @LoadBalanced
  RestClient.Builder balanced() {
    return RestClient.builder();
  }

  @Component
  static class Job {
    private final TenureLockProvider locks;

    Job(TenureLockProvider locks) {
      this.locks = locks;
    }

    @Scheduled(cron = "*/3 * * * * *")
    @SchedulerLock(name = "report", lockAtLeastFor = "2s")
    public void report() throws InterruptedException {
      // Optional: a database can use the token to reject a task that has lost its lock.
      long token = locks.held("report").token();

      System.out.println("report " + token + " starts at " + System.currentTimeMillis());
      Thread.sleep(500);
      System.out.println("report " + token + " ends at " + System.currentTimeMillis());
    }
  }

  @RestController
  static class Peers {
    private final Registration self;
    private final RestClient client;

    Peers(Registration self, RestClient.Builder balanced) {
      this.self = self;
      this.client = balanced.build();
    }

    @GetMapping("/id")
    String id() {
      return self.getInstanceId();
    }

    /** Returns the id of the instance that the load balancer picks. */
    @GetMapping("/peer")
    String peer() {
      return client.get().uri("http://reports/id").retrieve().body(String.class);
    }
  }
}
