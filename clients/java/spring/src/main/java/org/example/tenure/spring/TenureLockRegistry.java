package org.example.tenure.spring;

import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentMap;
import org.example.tenure.Tenure;
import org.springframework.integration.support.locks.LockRegistry;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/** Spring Integration's registry of reentrant locks. A lock that is not in use takes no memory. */
// LockRegistry has no type parameter before version 7, where naming one would break reflection.
@SuppressWarnings({"rawtypes", "unchecked"})
public final class TenureLockRegistry implements LockRegistry {
  private static final boolean HAS_DISTRIBUTED_LOCK =
      ClassUtils.isPresent(
          "org.springframework.integration.support.locks.DistributedLock",
          TenureLockRegistry.class.getClassLoader());

  private final Tenure tenure;
  private final String prefix;
  final ConcurrentMap<String, TenureLock.State> inUse = new ConcurrentHashMap<>();

  /** Creates a registry whose locks' names start with {@code prefix}. */
  public TenureLockRegistry(Tenure tenure, String prefix) {
    this.tenure = Objects.requireNonNull(tenure, "tenure");
    this.prefix = Objects.requireNonNull(prefix, "prefix");
  }

  /**
   * Returns the lock of a string, number or UUID. Other keys are rejected, because their text may
   * differ between processes.
   */
  @Override
  public TenureLock obtain(Object key) {
    Assert.isTrue(
        key instanceof CharSequence || key instanceof Number || key instanceof UUID,
        () -> "a lock key must be a string, a number or a UUID, got " + key);

    String name = prefix + key;
    return HAS_DISTRIBUTED_LOCK
        ? TenureDistributedLock.create(tenure.lock(name), name, inUse)
        : new TenureLock(tenure.lock(name), name, inUse);
  }
}
