package org.example.worker;

import java.io.IOException;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.example.tenure.Held;
import org.example.tenure.Tenure;
import org.example.tenure.spring.TenureLockProvider;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.context.event.EventListener;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;

/** The application of restarts.py. Its task and its job work until standard input is closed. */
@SpringBootApplication
@EnableScheduling
@EnableSchedulerLock(defaultLockAtMostFor = "1h")
public class Worker {
  private static final CompletableFuture<Integer> END = new CompletableFuture<>();

  public static void main(String[] arguments) throws IOException {
    SpringApplication.run(Worker.class, arguments);
    END.complete(System.in.read());
  }

  @EventListener(ContextClosedEvent.class)
  void announceShutdown() {
    System.out.println("shutting down");
  }

  @Component
  static class Tasks {
    @Autowired Tenure tenure;
    @Autowired TenureLockProvider locks;

    @Value("${slot}")
    long slot;

    @Scheduled(fixedDelay = 300)
    @SchedulerLock(name = "task")
    public void task() {
      work("task", locks.held("task"));
    }

    /** Tries the predecessor's slot, which must not run again, and then the next one. */
    @Scheduled(fixedDelay = 300)
    public void job() throws InterruptedException {
      tenure
          .lock("job")
          .once(Instant.ofEpochSecond(slot))
          .retry()
          .run((held, run) -> work("job " + slot, held));
      slot++;
    }

    private static void work(String name, Held held) {
      System.out.println("event: " + name + " starts");
      END.join();
      held.kv().put("result", name);
      System.out.println("event: " + name + " ends");
    }
  }
}
