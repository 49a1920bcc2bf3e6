package org.example.tenure.spring;

import java.time.Duration;
import java.util.Collection;
import org.example.tenure.LeaderLatch;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.context.Lifecycle;
import org.springframework.context.SmartLifecycle;

/**
 * The lifecycle of the application's {@link LeaderLatch} beans. The default phase starts last and
 * stops first, so the application's resources run for as long as it leads.
 */
final class LatchLifecycle implements SmartLifecycle, SmartInitializingSingleton {
  static final String NAME = "tenureLatchLifecycle";

  private final ConfigurableListableBeanFactory beans;
  private final Duration grace;
  private volatile boolean running;

  LatchLifecycle(ConfigurableListableBeanFactory beans, Duration grace) {
    this.beans = beans;
    this.grace = grace;
  }

  /** Depends on the other lifecycles, because only that orders those of the same phase. */
  @Override
  public void afterSingletonsInstantiated() {
    if (latches().isEmpty()) {
      return;
    }

    for (String name : beans.getBeanNamesForType(Lifecycle.class, false, false)) {
      if (!name.equals(NAME)) {
        beans.registerDependentBean(name, NAME);
      }
    }
  }

  @Override
  public void start() {
    latches().forEach(LeaderLatch::start);
    running = true;
  }

  /** Ends all terms at once, and then waits for them within one grace period. */
  @Override
  public void stop() {
    running = false;
    Collection<LeaderLatch> latches = latches();
    latches.forEach(latch -> latch.close(Duration.ZERO));

    long start = System.nanoTime();
    for (LeaderLatch latch : latches) {
      Duration left = grace.minusNanos(System.nanoTime() - start);
      latch.close(left.isNegative() ? Duration.ZERO : left);
    }
  }

  @Override
  public boolean isRunning() {
    return running;
  }

  private Collection<LeaderLatch> latches() {
    return beans.getBeansOfType(LeaderLatch.class, false, true).values();
  }
}
