package org.example.shutdown;

import org.example.tenure.Held;
import org.example.tenure.LeaderLatch;
import org.example.tenure.Tenure;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.context.annotation.Bean;

/** A latch with its listener. */
@ConditionalOnProperty(name = "worker", havingValue = "listener")
class Leader {
  private static final class Listener implements LeaderLatch.Listener {
    private final Work work;
    private final boolean exits;
    private Thread thread;

    Listener(Work work, boolean exits) {
      this.work = work;
      this.exits = exits;
    }

    @Override
    public void onElected(Held term) {
      work.accept(exits ? 0 : 1);
      thread = work.spawn(exits ? work::relay : work::item);
    }

    @Override
    public void onEnded(Held term) throws InterruptedException {
      if (exits) {
        System.exit(1);
      }
      thread.join();
    }
  }

  @Bean
  LeaderLatch latch(
      Tenure tenure, Work work, @Value("${name}") String name, @Value("${state}") String state) {
    return tenure.election(name).latch("").addListener(new Listener(work, state.endsWith("exits")));
  }
}
