package org.example.tenure;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** The library's daemon threads. No task queues, so none can delay a renewal. */
final class Threads {
  private static final Executor POOL =
      new ThreadPoolExecutor(
          0, Integer.MAX_VALUE, 2, TimeUnit.SECONDS, new SynchronousQueue<>(), Threads::create);

  private Threads() {}

  static void start(Runnable task) {
    POOL.execute(task);
  }

  static CompletableFuture<Void> run(Runnable task) {
    return CompletableFuture.runAsync(task, POOL);
  }

  static <T> CompletableFuture<T> supply(Supplier<T> task) {
    return CompletableFuture.supplyAsync(task, POOL);
  }

  /** Returns the result of a completed task, or throws its exception. */
  static <T> T result(CompletableFuture<T> task) {
    try {
      return task.join();
    } catch (CompletionException e) {
      throw e.getCause() instanceof RuntimeException cause ? cause : e;
    }
  }

  static void checkInterrupt() throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
  }

  /** Returns whether a thread has called System.exit, and so waits for the shutdown hooks. */
  static boolean isExiting(Thread thread) {
    return Stream.of(thread.getStackTrace())
        .anyMatch(frame -> frame.toString().contains("java.lang.Runtime.exit("));
  }

  private static Thread create(Runnable task) {
    Thread thread = new Thread(null, task, "tenure", 0, false);
    thread.setDaemon(true);
    return thread;
  }
}
