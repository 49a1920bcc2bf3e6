package org.example.shutdown;

import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.atomic.AtomicInteger;
import org.example.tenure.Held;
import org.example.tenure.Lock;
import org.example.tenure.Tenure;

/** The states in which SIGTERM finds the work. It prints the events that table.py evaluates. */
final class Work {
  /** Code that a worker runs. */
  interface Action {
    void run() throws Exception;
  }

  private static final Duration STEP = Duration.ofMillis(250);
  private static final int STEPS_PER_ITEM = 6;

  /** Longer than the grace period, and shorter than Spring's wait for an executor. */
  private static final Duration LONG_PREPARATION = Duration.ofSeconds(15);

  final CountDownLatch shutdown = new CountDownLatch(1);
  final Lock lock;
  final ThreadFactory threads;
  private final Tenure tenure;
  private final String name;
  private final Runnable resource;
  private final AtomicInteger lastItem = new AtomicInteger();

  /** Each step uses the resource, which throws once it is closed. */
  Work(Tenure tenure, String name, Runnable resource, ThreadFactory threads) {
    this.tenure = tenure;
    this.name = name;
    this.resource = resource;
    this.threads = threads;
    lock = tenure.lock(name);
  }

  static void print(String event) {
    System.out.println("event " + System.currentTimeMillis() + " " + event);
  }

  /** Returns a task that prints its error. */
  static Runnable logged(Action action) {
    return () -> {
      try {
        action.run();
      } catch (Exception e) {
        print("failed " + e);
      }
    };
  }

  /** Returns a lock that the row's rival does not use. */
  Lock other(String suffix) {
    return tenure.lock(name + "/" + suffix);
  }

  Thread spawn(Action action) {
    Thread thread = threads.newThread(logged(action));
    thread.start();
    return thread;
  }

  void enter(String state) throws Exception {
    switch (state) {
      case "holds", "waits" -> items(1);
      case "batch" -> items(3);
      case "prepares" -> prepareThenLock();
      case "endless" -> consume();
      case "handed-over" -> handOver();
      case "standby", "promoted", "for-life" -> lock.run(held -> relay());
      case "polls" -> poll();
      case "marked" -> lock.run(held -> markAndRelay());
      case "abandoned" -> print("ready " + lock.acquire());
      case "lost" -> ignoreLoss(lock.acquire());
      case "lost-exits" -> exitAtLoss(lock.acquire());
      default -> throw new IllegalArgumentException("unknown state " + state);
    }
  }

  void items(int count) throws InterruptedException {
    accept(count);
    for (int i = 0; i < count; i++) {
      lockedItem();
    }
  }

  void accept(int count) {
    for (int i = 0; i < count; i++) {
      print("accepted");
    }
  }

  void lockedItem() throws InterruptedException {
    lock.run(held -> item());
  }

  /** Works until the shutdown has begun, and then for a fixed time. */
  void item() throws InterruptedException {
    int item = lastItem.incrementAndGet();
    while (shutdown.getCount() > 0) {
      step(item);
    }

    for (int i = 0; i < STEPS_PER_ITEM; i++) {
      step(item);
    }
    print("completed");
  }

  /** Works until it is interrupted. */
  void relay() throws InterruptedException {
    int item = lastItem.incrementAndGet();
    while (true) {
      step(item);
    }
  }

  private void step(int item) throws InterruptedException {
    resource.run();
    print("step " + item);
    Thread.sleep(STEP);
  }

  private void prepareThenLock() throws InterruptedException {
    accept(1);
    print("ready");
    shutdown.await();

    Thread.sleep(LONG_PREPARATION);
    lockedItem();
  }

  /** Accepts an item only once it has the lock, so a refusal loses nothing. */
  private void consume() throws InterruptedException {
    while (true) {
      lock.run(held -> {
        accept(1);
        item();
      });
    }
  }

  private void handOver() throws InterruptedException {
    accept(1);
    Held held = lock.acquire();
    spawn(() -> {
      try (held) {
        item();
      }
    });
  }

  private void poll() throws InterruptedException {
    while (lock.tryAcquire().isEmpty()) {
      print("ready");
      Thread.sleep(STEP);
    }
  }

  private void markAndRelay() throws InterruptedException {
    tenure.markLifelong();
    relay();
  }

  private void exitAtLoss(Held held) throws InterruptedException {
    held.onLost(reason -> System.exit(1));
    ignoreLoss(held);
  }

  private void ignoreLoss(Held held) throws InterruptedException {
    try (held) {
      relay();
    }
  }
}
