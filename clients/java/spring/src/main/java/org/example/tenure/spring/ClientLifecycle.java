package org.example.tenure.spring;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.stream.Stream;
import org.example.tenure.Tenure;
import org.springframework.beans.factory.support.DefaultListableBeanFactory;
import org.springframework.boot.availability.AvailabilityChangeEvent;
import org.springframework.boot.availability.ReadinessState;
import org.springframework.context.ApplicationListener;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.Lifecycle;
import org.springframework.context.SmartLifecycle;

/** Ends the work under the application's grants while the resources of that work still exist. */
final class ClientLifecycle
    implements SmartLifecycle, ApplicationListener<AvailabilityChangeEvent<ReadinessState>> {
  /** Stops after the web server, and before executors, schedulers and connection factories. */
  private static final int PHASE = DEFAULT_PHASE - 4096;

  private final ConfigurableApplicationContext context;
  private final DefaultListableBeanFactory beans;
  private final Duration grace;

  ClientLifecycle(ConfigurableApplicationContext context, Duration grace) {
    this.context = context;
    this.grace = grace;
    beans = (DefaultListableBeanFactory) context.getBeanFactory();
  }

  @Override
  public void start() {
    clients().forEach(name -> context.getBean(name, Tenure.class).markKept());
  }

  /** Also marks the locks that runners have kept. */
  @Override
  public void onApplicationEvent(AvailabilityChangeEvent<ReadinessState> event) {
    if (event.getState() == ReadinessState.ACCEPTING_TRAFFIC) {
      start();
    }
  }

  @Override
  public void stop() {
    for (String name : clients()) {
      Tenure client = context.getBean(name, Tenure.class);
      client.stopWork(grace, context::isRunning);

      // Spring destroys the newest bean first, but only after those that depend on it.
      String closing = name + "#close";
      var users = new ArrayDeque<String>();
      Stream.of(beans.getSingletonNames()).filter(bean -> mayUse(bean, name)).forEach(users::push);
      users.forEach(user -> beans.registerDependentBean(closing, user));
      beans.registerDisposableBean(closing, () -> client.close(grace));
    }
  }

  /** Keeps Spring from calling {@link #stop} unless it closes, as a shutdown cannot be undone. */
  @Override
  public boolean isRunning() {
    return context.isClosed();
  }

  @Override
  public int getPhase() {
    return PHASE;
  }

  /** Returns whether a bean may take locks while it is being destroyed. */
  private boolean mayUse(String name, String client) {
    Object bean = beans.getSingleton(name);
    boolean isDependent = List.of(beans.getDependentBeans(client)).contains(name);
    return isDependent || bean instanceof Executor || bean instanceof Lifecycle;
  }

  /** Returns the clients' names, without those that outlive the context or were never created. */
  private List<String> clients() {
    return Stream.of(beans.getBeanNamesForType(Tenure.class, false, false))
        .filter(name -> beans.containsSingleton(name) && beans.containsBeanDefinition(name))
        .filter(name -> !"".equals(beans.getBeanDefinition(name).getDestroyMethodName()))
        .toList();
  }
}
