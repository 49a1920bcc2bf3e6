package org.example.tenure.spring;

import java.time.Duration;
import java.util.concurrent.ConcurrentMap;
import java.util.concurrent.TimeUnit;
import org.example.tenure.Lock;
import org.springframework.integration.support.locks.DistributedLock;

/**
 * A lock for Spring Integration 7 and later. Its callers count on being alone for the TTL that they
 * pass, so that time becomes the lock delay.
 */
final class TenureDistributedLock extends TenureLock implements DistributedLock {
  private static final Duration DELAY_MAX = Duration.ofHours(1);

  private TenureDistributedLock(Lock remote, String name, ConcurrentMap<String, State> inUse) {
    super(remote, name, inUse);
  }

  /** Hides this type from the caller, which the JVM can then verify without loading it. */
  static TenureLock create(Lock remote, String name, ConcurrentMap<String, State> inUse) {
    return new TenureDistributedLock(remote, name, inUse);
  }

  @Override
  public void lock(Duration ttl) {
    withTtl(ttl).lock();
  }

  @Override
  public boolean tryLock(Duration waitTime, Duration ttl) throws InterruptedException {
    return withTtl(ttl).tryLock(TimeUnit.NANOSECONDS.convert(waitTime), TimeUnit.NANOSECONDS);
  }

  private TenureLock withTtl(Duration ttl) {
    return withLockDelay(ttl.compareTo(DELAY_MAX) < 0 ? ttl : DELAY_MAX);
  }
}
