package org.example.tenure.spring;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.stream.Stream;
import org.example.tenure.Tenure;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.context.ApplicationListener;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;

/**
 * Ends the work under the application's grants while its other resources still run. The clients
 * grant locks until Spring destroys them, after the executors.
 */
final class ClientLifecycle
    implements SmartLifecycle, ApplicationListener<AvailabilityChangeEvent<ReadinessState>> {
  /** Stops after the web server, and before executors, schedulers and connection factories. */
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
    clients().forEach(name -> context.getBean(name, Tenure.class).markLifelong());
  }

  /** Also treats the locks that runners have kept as lifelong. */
  @Override
  public void onApplicationEvent(AvailabilityChangeEvent<ReadinessState> event) {
    if (event.getState() == ReadinessState.ACCEPTING_TRAFFIC) {
      start();
    }
  }

  /** Does nothing if the context is merely stopped, because a shutdown cannot be undone. */
  @Override
  public void stop() {
    if (!context.isClosed()) {
      return;
    }
    running = false;

    for (String name : clients()) {
      // An executor may work off its queue while it is being destroyed.
      for (String executor : context.getBeanNamesForType(Executor.class, false, false)) {
        context.getBeanFactory().registerDependentBean(name, executor);
      }
      context.getBean(name, Tenure.class).stopWork(grace);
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

  /** Returns the clients' names, without those that outlive the context or were never created. */
  private List<String> clients() {
    ConfigurableListableBeanFactory beans = context.getBeanFactory();
    return Stream.of(beans.getBeanNamesForType(Tenure.class, false, false))
        .filter(name -> beans.containsSingleton(name) && beans.containsBeanDefinition(name))
        .filter(name -> !"".equals(beans.getBeanDefinition(name).getDestroyMethodName()))
        .toList();
  }
}
