package org.example.tenure.spring;

import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.example.tenure.Held;
import org.example.tenure.LeaderLatch;
import org.example.tenure.RefusedException;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.annotation.Bean;

/** A latch that is a bean. */
@Timeout(180)
class LatchTest {
  /** A resource and the leader's work, which records its events. */
  static class Scheduler implements SmartLifecycle, LeaderLatch.Listener {
    final List<String> events = new CopyOnWriteArrayList<>();
    private final int phase;
    private volatile boolean running;

    Scheduler(int phase) {
      this.phase = phase;
    }

    @Override
    public void onElected(Held term) {
      events.add("elected");
    }

    @Override
    public void onEnded(Held term) {
      events.add("ended");
    }

    @Override
    public void start() {
      events.add("started");
      running = true;
    }

    @Override
    public void stop() {
      events.add("stopped");
      running = false;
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

  static class Beans {
    @Bean
    Scheduler scheduler(@Value("${phase:0}") int phase) {
      return new Scheduler(phase);
    }

    @Bean
    LeaderLatch latch(Tenure tenure, Scheduler scheduler, @Value("${election}") String election) {
      return tenure.election(election).latch("here").addListener(scheduler);
    }
  }

  @ParameterizedTest
  @ValueSource(ints = {0, SmartLifecycle.DEFAULT_PHASE})
  void latchLeadsOnlyWhileResourcesRun(int phase) throws Exception {
    List<String> events;
    try (var context = Application.start(Beans.class, "election=app/order", "phase=" + phase)) {
      events = context.getBean(Scheduler.class).events;
      await(() -> events.contains("elected"));
    }

    assertEquals(List.of("started", "elected", "ended", "stopped"), events);
  }

  @Test
  void stoppedContextResignsAndLeadsAgainAfterItsStart() throws Exception {
    try (var context = Application.start(Beans.class, "election=app/restart")) {
      LeaderLatch latch = context.getBean(LeaderLatch.class);
      await(latch::isLeader);

      context.stop();
      assertFalse(latch.isLeader());
      assertTrue(context.getBean(Tenure.class).election("app/restart").leader().isEmpty());

      context.start();
      await(latch::isLeader);
    }
  }

  @Test
  void missingPermissionIsDownUntilItIsGranted() throws Exception {
    try (var context = Application.start(Beans.class, "election=granted-late")) {
      LeaderLatch latch = context.getBean(LeaderLatch.class);
      await(() -> latch.failure().isPresent());

      var refusal = assertInstanceOf(RefusedException.class, latch.failure().orElseThrow());
      assertTrue(refusal.getMessage().contains("permission"), refusal.getMessage());
      await(() -> MonitoringTest.status(context).equals("DOWN"));

      SecuredServer.SHARED.administer("grant app election granted-late");
      await(latch::isLeader);
      assertTrue(latch.failure().isEmpty());
      assertEquals("UP", MonitoringTest.status(context));
    }
  }
}
