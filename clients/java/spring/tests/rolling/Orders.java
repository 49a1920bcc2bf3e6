package org.example.orders;

import java.time.Duration;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.example.tenure.Held;
import org.example.tenure.Tenure;
import org.example.tenure.spring.TenureLock;
import org.example.tenure.spring.TenureLockRegistry;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.integration.annotation.ServiceActivator;
import org.springframework.integration.channel.ExecutorChannel;
import org.springframework.messaging.support.GenericMessage;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.stereotype.Component;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;

/** The Spring application of clients/conformance/restarts. It has no code for its shutdown. */
@SpringBootApplication
@EnableAsync
@EnableScheduling
@EnableSchedulerLock(defaultLockAtMostFor = "1h")
public class Orders {
  private static final String SERVICE = System.getenv("SERVICE");

  /** Outlasts the web server, so that each shutdown meets accepted work that has no lock yet. */
  private static final Duration BACKGROUND_DELAY = Duration.ofSeconds(3);

  public static void main(String[] arguments) {
    SpringApplication.run(Orders.class, arguments);
  }

  @Bean
  ExecutorChannel messages(ThreadPoolTaskExecutor executor) {
    return new ExecutorChannel(executor);
  }

  @RestController
  static class Routes {
    @Autowired Work work;
    @Autowired ExecutorChannel messages;

    @PostMapping("/orders/{id}")
    void order(@PathVariable String id) throws InterruptedException {
      work.complete(id, Duration.ofMillis(100));
    }

    @PostMapping("/messages/{id}")
    @ResponseStatus(HttpStatus.ACCEPTED)
    void message(@PathVariable String id) {
      messages.send(new GenericMessage<>(id));
    }

    @PostMapping("/tasks/{id}")
    @ResponseStatus(HttpStatus.ACCEPTED)
    void task(@PathVariable String id) throws InterruptedException {
      work.runTask(id);
    }
  }

  @Component
  public static class Work {
    @Autowired Tenure tenure;
    @Autowired TenureLockRegistry locks;

    @ServiceActivator(inputChannel = "messages")
    public void handleMessage(String id) throws InterruptedException {
      complete(id, BACKGROUND_DELAY);
    }

    @Async
    public void runTask(String id) throws InterruptedException {
      complete(id, BACKGROUND_DELAY);
    }

    /** Throws if two instances run it at once, which Spring logs as an error. */
    @Scheduled(fixedDelay = 200)
    @SchedulerLock(name = "report")
    public void report() throws InterruptedException {
      try (Held witness = tenure.lock(SERVICE + "/report").tryAcquire().orElseThrow()) {
        Thread.sleep(500);
      }
    }

    public void complete(String id, Duration delay) throws InterruptedException {
      Thread.sleep(delay.toMillis());

      TenureLock lock = locks.obtain(SERVICE + "/orders/" + id);
      lock.lock();
      try {
        lock.held().kv().put(SERVICE + "/done/" + id, "done");
      } finally {
        lock.unlock();
      }
    }
  }
}
