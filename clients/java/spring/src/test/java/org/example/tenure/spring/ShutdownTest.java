package org.example.tenure.spring;

import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import org.example.tenure.Held;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.boot.ApplicationRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;

/** The place of the client's shutdown among the application's other steps. */
@Timeout(180)
class ShutdownTest {
  static class Resources {
    @Bean
    ThreadPoolTaskExecutor executor() {
      return new ThreadPoolTaskExecutor();
    }

    @Bean
    DisposableBean farewell(Tenure tenure) {
      return () ->
          tenure.lock("app/farewell").run(held -> held.kv().put("shedlock/farewell", "written"));
    }
  }

  /** An executor that is older than the client, so that Spring would destroy it later. */
  static class Draining {
    @Bean
    ThreadPoolTaskExecutor executor() {
      var executor = new ThreadPoolTaskExecutor();
      executor.setWaitForTasksToCompleteOnShutdown(true);
      executor.setAwaitTerminationSeconds(120);
      return executor;
    }
  }

  static class Lifelong {
    @Bean
    Held singleton(Tenure tenure) throws InterruptedException {
      return tenure.lock("app/lifelong/bean").acquire();
    }

    @Bean
    ApplicationRunner runner(Tenure tenure) {
      return arguments -> tenure.lock("app/lifelong/runner").acquire();
    }
  }

  @Test
  void queuedTaskGetsItsLock() throws Exception {
    var context = Application.start(Draining.class);
    Tenure tenure = context.getBean(Tenure.class);
    var executor = context.getBean("executor", ThreadPoolTaskExecutor.class);
    Future<Boolean> task =
        executor.submit(
            () -> {
              await(executor.getThreadPoolExecutor()::isShutdown);
              return tenure.lock("app/queued").call(Held::isValid);
            });

    context.close();
    assertTrue(task.get());
  }

  @Test
  void lifelongLocksDoNotUseUpTheGrace() throws Exception {
    var context = Application.start(Lifelong.class, "tenure.shutdown-grace=1h");
    var lock = context.getBean(Tenure.class).lock("app/lifelong/thread");
    Thread thread = new Thread(new FutureTask<Held>(lock::acquire));
    thread.start();
    thread.join();

    CompletableFuture.runAsync(context::close).get(1, TimeUnit.MINUTES);
    try (var next = Application.start()) {
      next.getBean(Tenure.class).lock("app/lifelong/bean").tryAcquire().orElseThrow().close();
    }
  }

  @Test
  void runningWorkLaterWorkAndDestructionGetLocks() throws Exception {
    var context = Application.start(Resources.class, "tenure.shutdown-grace=1m");
    Tenure tenure = context.getBean(Tenure.class);
    var executor = context.getBean("executor", ThreadPoolTaskExecutor.class);
    Held term = tenure.election("app/closing").lead("");
    Thread closer = new Thread(context::close);

    try (Held held = tenure.lock("app/closing").acquire()) {
      closer.start();
      await(() -> !term.isValid());
      term.release();

      Future<Boolean> later = executor.submit(() -> tenure.lock("app/later").call(Held::isValid));
      assertTrue(later.get());
      tenure.lock("app/closing/inner").run(Held::check);
    }
    closer.join();

    try (var next = Application.start()) {
      var farewell = next.getBean(Tenure.class).kv().get("shedlock/farewell");
      assertEquals("written", farewell.orElseThrow().value());
    }
  }
}
