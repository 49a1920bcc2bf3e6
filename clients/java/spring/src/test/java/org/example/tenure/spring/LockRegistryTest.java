package org.example.tenure.spring;

import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.Lock;
import org.example.tenure.Held;
import org.example.tenure.LostException;
import org.example.tenure.RefusedException;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.integration.leader.Context;
import org.springframework.integration.leader.DefaultCandidate;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;
import org.springframework.integration.support.locks.DistributedLock;
import org.springframework.integration.support.locks.LockRegistry;

@Timeout(180)
class LockRegistryTest {
  @AutoClose
  private static final ConfigurableApplicationContext context =
      Application.start("tenure.lock-registry-prefix=app/");

  private final Tenure tenure = context.getBean(Tenure.class);
  private final TenureLockRegistry registry = context.getBean(TenureLockRegistry.class);
  private final TenureLockRegistry rival = new TenureLockRegistry(tenure, "app/");

  @AutoClose("shutdownNow")
  private final ExecutorService threads = Executors.newCachedThreadPool();

  @AfterEach
  void unusedLocksTakeNoMemory() throws Exception {
    await(() -> registry.inUse.isEmpty() && rival.inUse.isEmpty());
  }

  @Test
  void lockIsReentrantAcrossHandlesAndBelongsToItsThread() throws Exception {
    TenureLock lock = registry.obtain(7);
    assertTrue(lock.tryLock());
    long token = lock.token();
    assertTrue(registry.obtain("7").tryLock());
    lock.unlock();

    assertFalse(threads.submit(() -> lock.tryLock()).get());
    threads.submit(() -> assertThrows(IllegalMonitorStateException.class, lock::unlock)).get();
    TenureLock other = rival.obtain(7);
    assertFalse(other.tryLock(50, TimeUnit.MILLISECONDS));
    assertFalse(other.tryLock(Long.MIN_VALUE, TimeUnit.DAYS));

    lock.unlock();
    assertTrue(other.tryLock(Long.MAX_VALUE, TimeUnit.DAYS));
    assertTrue(other.token() > token);
    other.unlock();
  }

  @Test
  void threadsOfTwoRegistriesLoseNoUpdate() throws Exception {
    var count = new AtomicInteger();
    List<Callable<Object>> tasks = new ArrayList<>();
    for (int i = 0; i < 20; i++) {
      Lock lock = (i % 2 == 0 ? registry : rival).obtain("counter");
      tasks.add(
          Executors.callable(() -> {
            lock.lock();
            try {
              int read = count.get();
              tenure.kv().put("shedlock/delay", "");
              count.set(read + 1);
            } finally {
              lock.unlock();
            }
          }));
    }

    for (Future<Object> result : threads.invokeAll(tasks)) {
      result.get();
    }
    assertEquals(20, count.get());
  }

  @Test
  void onlyTheInterruptibleCallReactsToAnInterrupt() {
    Lock lock = registry.obtain("interrupted");
    Thread.currentThread().interrupt();
    lock.lock();
    try {
      assertTrue(Thread.currentThread().isInterrupted());
    } finally {
      lock.unlock();
    }

    assertThrows(InterruptedException.class, lock::lockInterruptibly);
    assertTrue(lock.tryLock());
    lock.unlock();
  }

  @Test
  void lossFailsRelockingAndUnlocking() throws Exception {
    TenureLock lock = registry.obtain("lost");
    assertTrue(lock.tryLock());
    SecuredServer.SHARED.revoke(lock.held());

    assertThrows(LostException.class, lock::tryLock);
    assertThrows(LostException.class, lock::unlock);
    assertTrue(lock.tryLock());
    lock.unlock();
  }

  @Test
  @SuppressWarnings("unchecked") // Spring injects the raw registry in the same way.
  void distributedLockKeepsOthersOutForItsTtlOnlyAfterALoss() throws Exception {
    LockRegistry<DistributedLock> typed = registry;
    DistributedLock lock = typed.obtain("distributed");
    lock.lock(Duration.ofDays(1));
    try {
      assertFalse(rival.obtain("distributed").tryLock());
    } finally {
      lock.unlock();
    }
    assertTrue(lock.tryLock(Duration.ZERO, Duration.ofMinutes(10)));

    Held held = registry.obtain("distributed").held();
    SecuredServer.SHARED.administer("break app/distributed --token " + held.token());
    await(() -> !held.isValid());
    assertThrows(LostException.class, lock::unlock);
    assertFalse(rival.obtain("distributed").tryLock());
  }

  @Test
  void rejectedCallsLeaveNothingBehind() {
    assertThrows(IllegalArgumentException.class, () -> registry.obtain(new Object()));

    var forbidden = new TenureLockRegistry(tenure, "forbidden/");
    assertThrows(RefusedException.class, forbidden.obtain("key")::lock);
    assertTrue(forbidden.inUse.isEmpty());
  }

  @Test
  void leaderInitiatorLeadsAgainAfterALoss() throws Exception {
    var terms = new LinkedBlockingQueue<Held>();
    var initiator =
        new LockRegistryLeaderInitiator(
            registry,
            new DefaultCandidate("id", "role") {
              @Override
              public void onGranted(Context leadership) {
                terms.add(registry.obtain("role").held());
              }
            });
    initiator.start();

    try {
      Held first = terms.take();
      SecuredServer.SHARED.revoke(first);
      assertTrue(terms.take().token() > first.token());
    } finally {
      initiator.destroy();
    }
  }
}
