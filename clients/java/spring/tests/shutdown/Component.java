package org.example.shutdown;

import org.springframework.context.SmartLifecycle;

/** A bean that Spring stops in a given phase. */
final class Component implements SmartLifecycle {
  private final int phase;
  private volatile boolean running;
  volatile Work.Action afterStop = () -> {};

  Component(int phase) {
    this.phase = phase;
  }

  @Override
  public void start() {
    running = true;
  }

  @Override
  public void stop() {
    running = false;
    Work.logged(afterStop).run();
  }

  @Override
  public boolean isRunning() {
    return running;
  }

  @Override
  public int getPhase() {
    return phase;
  }
}
