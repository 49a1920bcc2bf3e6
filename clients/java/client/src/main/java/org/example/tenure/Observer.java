package org.example.tenure;

import java.util.Optional;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/** Follows who leads an election, on the caller's thread. */
final class Observer {
  /** The stream has a heartbeat every 10 s. */
  private static final double SILENCE_SECONDS_MAX = 13;

  private final Cluster cluster;
  private final Consumer<Optional<Leader>> listener;
  private boolean hasTold;
  private Optional<Leader> told = Optional.empty();
  private @Nullable RuntimeException listenerError;

  Observer(Cluster cluster, Consumer<Optional<Leader>> listener) {
    this.cluster = cluster;
    this.listener = listener;
  }

  /** Returns when the client is closed. */
  void run(String name) throws InterruptedException {
    Limit life = Limit.until(cluster::isClosed).interruptibly();
    Backoff backoff = new Backoff();

    while (!life.isReached()) {
      // Every stream starts with the current state, which is also correct after a restore.
      Timeline timeline = cluster.timeline();
      Call call = new Call("/v1/elections/observe", Json.of("name", name)).within(timeline);
      try {
        cluster.send(call.streaming(SILENCE_SECONDS_MAX, this::apply), life.or(timeline::hasEnded));
      } catch (TenureException e) {
        boolean mayFollow = e instanceof ClusterChangedException && timeline.stranded.isEmpty();
        boolean mayPass =
            cluster.isOutage(e) || mayFollow || timeline.hasEnded() || life.isReached();
        if (listenerError != null || !mayPass) {
          throw e;
        }
        backoff.pause(life);
      }
    }
    Threads.checkInterrupt();
  }

  private void apply(Json event) {
    if (event.has("started")) {
      tell(Optional.of(Leader.of(event.object("started"))));
    } else if (event.has("proclaimed")) {
      String value = event.object("proclaimed").text("value");
      tell(told.map(leader -> new Leader(leader.id(), value, leader.token(), leader.epoch())));
    } else if (event.has("vacant")) {
      tell(Optional.empty());
    }
  }

  private void tell(Optional<Leader> leader) {
    if (hasTold && leader.equals(told)) {
      return;
    }

    hasTold = true;
    told = leader;
    try {
      listener.accept(leader);
    } catch (RuntimeException e) {
      listenerError = e;
      throw e;
    }
  }
}
