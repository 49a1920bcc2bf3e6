package org.example.tenure.spring;

import java.time.Duration;
import org.example.tenure.Tenure;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;

/**
 * Ends the work under the application's grants while its other resources still run. The clients
 * serve keys and discovery until Spring destroys them.
 */
final class ClientLifecycle implements SmartLifecycle {
  /**
   * Stops after the web server and message listeners, whose last requests may need locks, and
   * before executors, schedulers and connection factories.
   */
  private static final int PHASE = DEFAULT_PHASE - 4096;

  private final ConfigurableApplicationContext context;
  private final Duration grace;
  private volatile boolean running;

  ClientLifecycle(ConfigurableApplicationContext context, Duration grace) {
    this.context = context;
    this.grace = grace;
  }

  @Override
  public void start() {
    running = true;
  }

  /** Does nothing if the context is merely stopped, because a shutdown cannot be undone. */
  @Override
  public void stop() {
    if (!context.isClosed()) {
      return;
    }
    running = false;

    ConfigurableListableBeanFactory beans = context.getBeanFactory();
    for (String name : beans.getBeanNamesForType(Tenure.class, false, false)) {
      if (isClosedBySpring(beans, name)) {
        beans.getBean(name, Tenure.class).stopWork(grace);
      }
    }
  }

  @Override
  public boolean isRunning() {
    return running;
  }

  @Override
  public int getPhase() {
    return PHASE;
  }

  /** Returns false for a client that outlives the context, or that was never created. */
  private static boolean isClosedBySpring(ConfigurableListableBeanFactory beans, String name) {
    return beans.containsSingleton(name)
        && beans.containsBeanDefinition(name)
        && !"".equals(beans.getBeanDefinition(name).getDestroyMethodName());
  }
}
