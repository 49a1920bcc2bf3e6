package org.example.tenure.spring;

import static java.time.Duration.ZERO;
import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Clock;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneOffset;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.logging.Logger;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.example.tenure.LostException;
import org.example.tenure.Tenure;
import org.example.tenure.UnavailableException;
import org.example.tenure.spring.TenureLockProvider.Option;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.concurrent.SimpleAsyncTaskScheduler;

@Timeout(180)
class ShedLockTest {
  private static final Duration HOUR = Duration.ofHours(1);
  @AutoClose private static final ConfigurableApplicationContext context = Application.start();

  private final Tenure tenure = context.getBean(Tenure.class);
  private final TenureLockProvider provider = context.getBean(TenureLockProvider.class);
  private final TenureLockProvider rival = new TenureLockProvider(tenure, "shedlock/");

  private static LockConfiguration task(String name, Duration atLeast) {
    return new LockConfiguration(ClockProvider.now(), name, HOUR, atLeast);
  }

  private boolean rivalRuns(String name) {
    Optional<SimpleLock> lock = rival.lock(task(name, ZERO));
    lock.ifPresent(SimpleLock::unlock);
    return lock.isPresent();
  }

  @Test
  void taskKeepsItsLockBeyondLockAtMostFor() throws Exception {
    var warnings = new Semaphore(0);
    Logger log = Logger.getLogger(TenureLockProvider.class.getName());
    log.setLevel(java.util.logging.Level.WARNING);
    log.setFilter(entry -> {
      warnings.release();
      return false;
    });

    SimpleLock lock =
        provider.lock(new LockConfiguration(ClockProvider.now(), "slow", ZERO, ZERO)).orElseThrow();
    warnings.acquire();
    assertFalse(rivalRuns("slow"));

    lock.unlock();
    assertTrue(rivalRuns("slow"));
    assertThrows(IllegalStateException.class, lock::unlock);
    assertThrows(IllegalStateException.class, () -> provider.held("slow"));
  }

  @Test
  void lockAtLeastForOutlastsTheTask() {
    LockConfiguration task = task("hourly", HOUR);
    provider.lock(task).orElseThrow().unlock();
    assertFalse(rivalRuns("hourly"));

    ClockProvider.setClock(Clock.fixed(task.getLockAtLeastUntil(), ZoneOffset.UTC));
    try {
      assertTrue(rivalRuns("hourly"));
    } finally {
      ClockProvider.setClock(Clock.systemUTC());
    }
  }

  @Test
  void runBetweenReadingAndLockingIsNotRepeated() {
    // The provider asks for this time just before it writes the key.
    var overtaken =
        new LockConfiguration(ClockProvider.now(), "race", HOUR, HOUR) {
          @Override
          public Instant getLockAtMostUntil() {
            tenure.kv().put("shedlock/race", Instant.EPOCH.toString());
            return super.getLockAtMostUntil();
          }
        };

    assertTrue(provider.lock(overtaken).isEmpty());
    assertTrue(rivalRuns("race"));
  }

  @Test
  void extensionReplacesTheHandle() {
    SimpleLock first = provider.lock(task("extended", ZERO)).orElseThrow();
    SimpleLock second = first.extend(HOUR, HOUR).orElseThrow();
    assertThrows(IllegalStateException.class, first::unlock);

    second.unlock();
    assertFalse(rivalRuns("extended"));
  }

  @Test
  void taskThatLostItsLockKeepsOthersOutUntilItReturns() throws Exception {
    SimpleLock lock = provider.lock(task("protected", ZERO)).orElseThrow();
    SecuredServer.SHARED.revoke(provider.held("protected"));
    assertFalse(rivalRuns("protected"));

    SimpleLock extended = lock.extend(HOUR.multipliedBy(2), ZERO).orElseThrow();
    assertFalse(rivalRuns("protected"));
    extended.unlock();
    assertTrue(rivalRuns("protected"));
  }

  @Test
  void formerTaskLeavesTheKeyOfItsSuccessorAlone() throws Exception {
    LockConfiguration sameTime = task("succeeded", ZERO);
    SimpleLock former = provider.lock(sameTime).orElseThrow();
    SecuredServer.SHARED.revoke(provider.held("succeeded"));
    tenure.kv().delete("shedlock/succeeded");
    SimpleLock successor = rival.lock(sameTime).orElseThrow();
    SecuredServer.SHARED.revoke(rival.held("succeeded"));

    assertThrows(LostException.class, () -> former.extend(HOUR, ZERO));
    former.unlock();
    assertTrue(provider.lock(task("succeeded", ZERO)).isEmpty());
    successor.unlock();
  }

  @Test
  void taskThatEndsInAnOutageIsFreeAfterIt() throws Exception {
    try (var hasty = Application.start("tenure.timeout=2s")) {
      SimpleLock lock = hasty.getBean(LockProvider.class).lock(task("cut-off", ZERO)).orElseThrow();
      try (var outage = SecuredServer.SHARED.freeze()) {
        lock.unlock();
      }
      await(() -> rivalRuns("cut-off"));
    }
  }

  @Test
  void quickTakeoverFreesALostTaskWhichKeepsItsOldToken() throws Exception {
    try (var application = Application.start("tenure.shedlock-quick-takeover=true")) {
      var quick = application.getBean(TenureLockProvider.class);
      SimpleLock lock = quick.lock(task("lost", ZERO)).orElseThrow();
      long token = quick.held("lost").token();
      SecuredServer.SHARED.revoke(quick.held("lost"));

      assertTrue(rivalRuns("lost"));
      assertTrue(quick.lock(task("lost", ZERO)).isEmpty());
      assertEquals(token, quick.held("lost").token());
      assertThrows(LostException.class, () -> lock.extend(HOUR, HOUR));

      lock.unlock();
      quick.lock(task("lost", ZERO)).orElseThrow().unlock();
    }
  }

  @Test
  void enforcedLimitFreesAHungTaskWhichKeepsItsOldToken() throws Exception {
    var limited = new TenureLockProvider(tenure, "shedlock/", Set.of(Option.ENFORCE_AT_MOST_FOR));
    SimpleLock hung =
        limited.lock(new LockConfiguration(ClockProvider.now(), "hung", ZERO, ZERO)).orElseThrow();
    long token = limited.held("hung").token();
    await(() -> rivalRuns("hung"));

    var next = new FutureTask<>(() -> limited.lock(task("hung", ZERO)).orElseThrow());
    new Thread(next).start();
    SimpleLock successor = next.get();
    assertEquals(token, limited.held("hung").token());
    assertFalse(limited.held("hung").isValid());

    hung.unlock();
    assertFalse(rivalRuns("hung"));
    successor.unlock();
  }

  @Test
  void foreignValueIsReportedAndKept() {
    tenure.kv().put("shedlock/foreign", "data");

    assertThrows(IllegalStateException.class, () -> rivalRuns("foreign"));
    assertEquals("data", tenure.kv().get("shedlock/foreign").orElseThrow().value());
  }

  @Test
  void applicationStartsInAnOutageAndItsTasksFail() throws Exception {
    try (var outage = SecuredServer.SHARED.freeze();
        var started = Application.start("tenure.timeout=200ms")) {
      LockProvider cutOff = started.getBean(LockProvider.class);
      assertThrows(UnavailableException.class, () -> cutOff.lock(task("outage", ZERO)));
    }
  }

  /** A task that ignores interrupts. */
  @EnableScheduling
  @EnableSchedulerLock(defaultLockAtMostFor = "1h")
  static class Stubborn {
    static final Semaphore started = new Semaphore(0);
    static final Semaphore mayReturn = new Semaphore(0);

    @Scheduled(initialDelay = 0)
    @SchedulerLock(name = "stubborn")
    public void run() {
      started.release();
      mayReturn.acquireUninterruptibly();
    }
  }

  @Test
  void closingSpringDoesNotFreeTheLockOfARunningTask() throws Exception {
    try (var closing =
        Application.start(
            Stubborn.class,
            "tenure.ttl=1h",
            "tenure.shutdown-grace=0",
            "spring.lifecycle.timeout-per-shutdown-phase=1ms")) {
      Stubborn.started.acquire();
    }

    assertFalse(rivalRuns("stubborn"));
    Stubborn.mayReturn.release();
    await(() -> rivalRuns("stubborn"));
  }

  /** A task that obeys interrupts, on a scheduler that sends none. */
  @EnableScheduling
  @EnableSchedulerLock(defaultLockAtMostFor = "1h")
  static class Obedient {
    static final Semaphore started = new Semaphore(0);

    @Bean
    static SimpleAsyncTaskScheduler taskScheduler() {
      return new SimpleAsyncTaskScheduler();
    }

    @Scheduled(initialDelay = 0)
    @SchedulerLock(name = "obedient")
    public void run() throws InterruptedException {
      started.release();
      new Semaphore(0).acquire();
    }
  }

  @Test
  void shutdownInterruptsATaskAndFreesIt() throws Exception {
    try (var closing = Application.start(Obedient.class, "tenure.shutdown-grace=100ms")) {
      Obedient.started.acquire();
    }

    await(() -> rivalRuns("obedient"));
  }

  @Test
  void closeKeepsTheLocksOfTasksAndRegistries() throws Exception {
    try (var closing = Application.start()) {
      var locks = closing.getBean(TenureLockProvider.class);
      // The close interrupts the task's thread, which other tests must not share.
      var start = new FutureTask<>(() -> locks.lock(task("closed", ZERO)).orElseThrow());
      new Thread(start).start();
      SimpleLock task = start.get();
      closing.getBean(Tenure.class).close();
      assertFalse(locks.held("closed").remaining().isZero());
      task.unlock();
    }

    try (var closing = Application.start("tenure.lock-registry-prefix=app/")) {
      TenureLock lock = closing.getBean(TenureLockRegistry.class).obtain("closed");
      assertTrue(lock.tryLock());
      closing.getBean(Tenure.class).close();
      assertFalse(lock.held().remaining().isZero());
      lock.unlock();
    }
  }

  @Test
  void taskFinishesWithinTheShutdownGrace() throws Exception {
    var closing = Application.start("tenure.ttl=1h", "tenure.shutdown-grace=1h");
    var locks = closing.getBean(TenureLockProvider.class);
    SimpleLock lock = locks.lock(task("graceful", ZERO)).orElseThrow();
    Thread closer = new Thread(closing::close);
    closer.start();
    await(() -> closer.getState() == Thread.State.TIMED_WAITING);

    locks.held("graceful").check();
    locks.held("graceful").kv().put("shedlock/result", "done");
    assertFalse(rivalRuns("graceful"));

    lock.unlock();
    closer.join();
    assertTrue(rivalRuns("graceful"));
  }
}
