package org.example.tenure.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import org.example.tenure.LostException;
import org.example.tenure.Task;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.embedded.EmbeddedDatabaseBuilder;
import org.springframework.jdbc.datasource.embedded.EmbeddedDatabaseType;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.EnableTransactionManagement;
import org.springframework.transaction.annotation.Transactional;

@Timeout(180)
class TransactionTest {
  interface Step {
    void run() throws Exception;
  }

  static class Ledger {
    private final JdbcTemplate sql;

    Ledger(DataSource database) {
      sql = new JdbcTemplate(database);
      sql.execute("create table entries (amount int)");
    }

    @Transactional
    public void transfer(Step halfway) throws Exception {
      sql.update("insert into entries values (-1)");
      halfway.run();
      sql.update("insert into entries values (1)");
    }

    public int entries() {
      return sql.queryForObject("select count(*) from entries", Integer.class);
    }
  }

  @EnableTransactionManagement
  @Import(Ledger.class)
  static class Database {
    @Bean
    DataSource source() {
      return new EmbeddedDatabaseBuilder()
          .setType(EmbeddedDatabaseType.H2)
          .generateUniqueName(true)
          .build();
    }

    @Bean
    PlatformTransactionManager transactions(DataSource source) {
      return new DataSourceTransactionManager(source);
    }
  }

  private static void awaitInterruptBy(Step cause) throws InterruptedException {
    new Thread(
            new FutureTask<>(() -> {
              cause.run();
              return true;
            }))
        .start();
    new CountDownLatch(1).await();
  }

  @ParameterizedTest
  @CsvSource({"true, 0", "false, 1"})
  void interruptAfterALossCommitsOnlyWithoutTheGuard(boolean guard, int entries) {
    try (var context = Application.start(Database.class, "tenure.guard-transactions=" + guard)) {
      Ledger ledger = context.getBean(Ledger.class);
      Task<Exception> task =
          held -> ledger.transfer(() -> awaitInterruptBy(() -> SecuredServer.SHARED.revoke(held)));

      assertThrows(
          LostException.class, () -> context.getBean(Tenure.class).lock("app/ledger").run(task));
      assertEquals(entries, ledger.entries());
    }
  }

  @Test
  void closingRollsBackOnlyTheTransactionThatItInterrupts() {
    try (var context = Application.start(Database.class)) {
      Ledger ledger = context.getBean(Ledger.class);
      Tenure tenure = context.getBean(Tenure.class);
      Task<Exception> task =
          held -> {
            assertThrows(
                LostException.class, () -> ledger.transfer(() -> awaitInterruptBy(tenure::close)));
            ledger.transfer(() -> {});
          };

      assertThrows(LostException.class, () -> tenure.lock("app/ledger").run(task));
      assertEquals(2, ledger.entries());
    }
  }

  @Test
  void failureCanBeRecordedAfterALoss() {
    try (var context = Application.start(Database.class)) {
      Ledger ledger = context.getBean(Ledger.class);
      Task<Exception> task =
          held -> {
            Step loss = () -> awaitInterruptBy(() -> SecuredServer.SHARED.revoke(held));
            assertThrows(LostException.class, () -> ledger.transfer(loss));
            ledger.transfer(() -> {});
          };

      assertThrows(
          LostException.class, () -> context.getBean(Tenure.class).lock("app/ledger").run(task));
      assertEquals(2, ledger.entries());
    }
  }

  @Test
  @Timeout(60)
  void shutdownRollsBackTheShedLockTaskThatItInterrupts() throws Exception {
    try (var context = Application.start(Database.class)) {
      Ledger ledger = context.getBean(Ledger.class);
      Tenure tenure = context.getBean(Tenure.class);
      var task = new LockConfiguration(Instant.now(), "ledger", Duration.ofHours(1), Duration.ZERO);
      SimpleLock lock = context.getBean(LockProvider.class).lock(task).orElseThrow();

      assertThrows(
          LostException.class, () -> ledger.transfer(() -> awaitInterruptBy(tenure::close)));
      ledger.transfer(() -> {});
      lock.unlock();
      assertEquals(2, ledger.entries());
    }
  }

  @Test
  void lostLockOfTheRegistryRollsBackOnlyTheOpenTransaction() throws Exception {
    try (var context = Application.start(Database.class)) {
      Ledger ledger = context.getBean(Ledger.class);
      TenureLock lock = context.getBean(TenureLockRegistry.class).obtain("app/ledger");
      assertTrue(lock.tryLock());

      assertThrows(
          LostException.class,
          () -> ledger.transfer(() -> SecuredServer.SHARED.revoke(lock.held())));
      ledger.transfer(() -> {});
      assertThrows(LostException.class, lock::unlock);
      assertEquals(2, ledger.entries());
    }
  }
}
