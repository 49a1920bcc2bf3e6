package org.example.shutdown;

import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.example.tenure.Held;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.ApplicationArguments;
import org.springframework.boot.ApplicationRunner;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.context.event.EventListener;
import org.springframework.scheduling.TaskScheduler;

/** Starts the work on the thread that a row names. */
class Workers implements InitializingBean, ApplicationRunner, DisposableBean {
  /** So many items take longer than the grace period. */
  private static final int BACKLOG = 10;

  @Autowired Work work;
  @Autowired Component adapter;
  @Autowired TaskScheduler scheduler;
  @Autowired LockProvider shedLock;

  @Autowired
  @Qualifier("applicationTaskExecutor")
  Executor executor;

  @Value("${worker}")
  String worker;

  @Value("${state}")
  String state;

  @Value("${name}")
  String name;

  private Work.Action atDestruction = () -> {};

  @Override
  public void afterPropertiesSet() throws InterruptedException {
    if (state.equals("released-at-destruction")) {
      Held held = work.lock.acquire();
      atDestruction = held::close;
    } else if (state.equals("locks-at-destruction")) {
      atDestruction = () -> work.items(1);
    } else if (state.equals("endless")) {
      // Like the client of a broker, this gives the consumer time to begin another item.
      atDestruction = () -> Thread.sleep(1000);
    }
  }

  @Override
  public void run(ApplicationArguments arguments) throws Exception {
    Work.Action action = () -> work.enter(state);
    switch (worker) {
      case "runner" -> action.run();
      case "thread" -> work.spawn(action);
      case "async", "awaited" -> executor.execute(Work.logged(action));
      case "queued" -> enqueue(executor);
      case "pool" -> startPool();
      case "adapter" -> startAdapter();
      case "shedlock" -> scheduler.schedule(shedLocked(name, task()), Instant.now());
      case "shedlock-other" ->
          Executors.newScheduledThreadPool(1, work.threads).execute(shedLocked(name, task()));
      case "bean" -> Work.print("ready");
      default -> {
        // A request or the latch starts the work.
      }
    }

    if (arguments.containsOption("long-task")) {
      scheduler.schedule(shedLocked(name + "/task", () -> Thread.sleep(60_000)), Instant.now());
    }
    if (arguments.containsOption("standby")) {
      Held first = work.other("standby").acquire();
      executor.execute(Work.logged(() -> work.other("standby").acquire()));
      Work.Action earlier = atDestruction;
      atDestruction =
          () -> {
            earlier.run();
            first.close();
          };
    }
  }

  @EventListener(ContextClosedEvent.class)
  void onShutdown() {
    Work.print("shutdown");
    work.shutdown.countDown();
  }

  @Override
  public void destroy() {
    Work.logged(atDestruction).run();
  }

  private void enqueue(Executor queue) {
    int count = state.equals("backlog") ? BACKLOG : 3;
    work.accept(count);
    for (int i = 0; i < count; i++) {
      queue.execute(Work.logged(work::lockedItem));
    }
  }

  private void startPool() {
    ExecutorService pool = Executors.newSingleThreadExecutor(work.threads);
    atDestruction = pool::close;
    enqueue(pool);
  }

  /** Takes a message, and only then its lock. Stopping waits for the message in progress. */
  private void startAdapter() {
    Thread receiver =
        work.spawn(() -> {
          while (adapter.isRunning()) {
            work.items(1);
          }
        });
    adapter.afterStop = receiver::join;
  }

  private Work.Action task() {
    if (state.equals("for-life")) {
      return work::relay;
    }
    work.accept(1);
    return work::item;
  }

  private Runnable shedLocked(String task, Work.Action action) {
    var lock = new LockConfiguration(Instant.now(), task, Duration.ofHours(1), Duration.ZERO);
    return () ->
        new DefaultLockingTaskExecutor(shedLock).executeWithLock(Work.logged(action), lock);
  }
}
