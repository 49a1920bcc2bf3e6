package org.example.tenure.spring;

import static java.time.Duration.ZERO;
import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.example.tenure.Held;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.beans.factory.DisposableBean;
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
      return () -> tenure.kv().put("shedlock/farewell", "written");
    }
  }

  @Test
  void workHasExecutorsAndLocksAndDestructionHasKeys() throws Exception {
    var context = Application.start(Resources.class, "tenure.shutdown-grace=1m");
    Tenure tenure = context.getBean(Tenure.class);
    LockProvider tasks = context.getBean(LockProvider.class);
    var executor = context.getBean("executor", ThreadPoolTaskExecutor.class);
    Held term = tenure.election("app/closing").lead("");
    Thread closer = new Thread(context::close);

    try (Held held = tenure.lock("app/closing").acquire()) {
      closer.start();
      await(() -> !term.isValid());
      term.release();

      // The executor still works, but its thread has no running work, and so starts no task.
      var task = new LockConfiguration(Instant.now(), "late", Duration.ofHours(1), ZERO);
      assertTrue(executor.submit(() -> tasks.lock(task)).get().isEmpty());
      tenure.lock("app/closing/inner").run(Held::check);
    }
    closer.join();

    try (var next = Application.start()) {
      var farewell = next.getBean(Tenure.class).kv().get("shedlock/farewell");
      assertEquals("written", farewell.orElseThrow().value());
    }
  }
}
