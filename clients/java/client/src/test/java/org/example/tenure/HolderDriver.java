package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.ConcurrentHashMap;

/** Runs the jobs of the holder test, which clients/conformance/README.md describes. */
public final class HolderDriver {
  private static final double TICK = 0.1;

  private final Map<String, Tenure> clients = new HashMap<>();
  private final Map<String, Work> jobs = new ConcurrentHashMap<>();
  private final Map<String, Registration> instances = new ConcurrentHashMap<>();
  private volatile double clockOffset;

  private HolderDriver() {}

  public static void main(String[] arguments) {
    HolderDriver driver = new HolderDriver();
    new BufferedReader(new InputStreamReader(System.in, UTF_8))
        .lines()
        .map(Json::parse)
        .forEach(driver::execute);
    System.exit(0);
  }

  private void execute(Json command) {
    Optional<Work> job = Optional.ofNullable(jobs.get(command.text("job")));
    Tenure client = clients.get(command.text("client"));
    switch (command.text("op")) {
      case "open" -> open(command);
      case "close" -> close(command, clients.remove(command.text("client"))::close);
      case "shutdown" -> close(command, () -> client.close(duration(command, "grace")));
      case "register" -> register(client, command);
      case "leave" -> new Thread(() -> leave(command.text("client"))).start();
      case "resolve" -> new Thread(() -> resolve(client, command)).start();
      case "observe" -> new Thread(() -> observe(client, command)).start();
      case "start" -> {
        Work work = new Work(client, command);
        jobs.put(work.id, work);
        work.thread.start();
      }
      case "stand" -> new Thread(() -> stand(client, command)).start();
      case "finish" -> job.ifPresent(work -> work.isFinished = true);
      case "nest" -> job.ifPresent(work -> work.mustNest = true);
      case "cancel" -> job.ifPresent(work -> work.thread.interrupt());
      default -> throw new IllegalArgumentException("unknown command " + command);
    }
  }

  private void open(Json command) {
    clockOffset = Double.parseDouble(command.text("offset"));
    Tenure.Builder builder =
        Tenure.builder(command.text("endpoints"))
            .ttl(duration(command, "ttl"))
            .timeout(duration(command, "timeout"));
    if (command.has("cacert")) {
      builder.ca(Path.of(command.text("cacert")));
    }
    if (command.has("user")) {
      builder.user(command.text("user"), command.text("password"));
    }
    clients.put(command.text("client"), builder.build());
  }

  private void close(Json command, Runnable closing) {
    String name = command.text("client");
    new Thread(
            () -> {
              closing.run();
              emit(name, "closed", new Json());
            })
        .start();
  }

  private void register(Tenure client, Json command) {
    String name = command.text("client");
    Registration instance = client.service(command.text("service")).id(name).register();
    instances.put(name, instance);
    Threads.start(() -> {
      Limit.until(() -> instance.health() == Health.CRITICAL).sleep();
      instance.failure().ifPresent(error -> emit(name, "ended", Json.of("text", error.toString())));
    });
  }

  private void leave(String name) {
    instances.get(name).leave();
    emit(name, "left", new Json());
  }

  private void resolve(Tenure client, Json command) {
    try (Resolver resolver = client.resolve(command.text("service"))) {
      emit(command.text("client"), "found", Json.of("token", resolver.all().size()));
    } catch (TenureException e) {
      emit(command.text("client"), "unsure", Json.of("text", e.toString()));
    }
  }

  private void observe(Tenure client, Json command) {
    String name = command.text("client");
    try {
      client
          .election(command.text("election"))
          .observe(leader ->
              emit(name, "leader", Json.of("token", leader.map(Leader::epoch).orElse(0L))));
    } catch (InterruptedException | TenureException e) {
      emit(name, "log", Json.of("text", e.toString()));
    }
  }

  /** Stands for term after term, until the client is closed or the work fails. */
  private void stand(Tenure client, Json command) {
    String id = command.text("job");
    Election election =
        client.election(command.text("election")).id(id).priority((int) command.number("priority"));

    if (command.flag("retry_failed")) {
      election = election.retryFailed();
    }

    long rank = command.number("final_rank");
    if (rank != 0) {
      Election.FinalRank finalRank =
          endedEpoch -> {
            emit(id, "final", Json.of("token", endedEpoch));
            if (rank < 0) {
              throw new DeclineException("no data");
            }
            return OptionalLong.of(rank);
          };
      election = election.rank(() -> OptionalLong.of(rank)).finalRank(finalRank);
    }

    try {
      election.run("", term -> lead(id, term, duration(command, "fails_after")));
      emit(id, "done", new Json());
    } catch (InterruptedException | RuntimeException e) {
      emit(id, "done", Json.of("text", e.toString()));
    }
  }

  private void lead(String id, Held term, Duration failsAfter) throws InterruptedException {
    emit(id, "epoch", Json.of("token", term.epoch()));
    emit(id, "enter", Json.of("token", term.token()));
    try {
      Thread.sleep(failsAfter.toMillis());
      throw new IllegalStateException("the work failed");
    } finally {
      emit(id, "exit", new Json());
    }
  }

  private void emit(String job, String kind, Json event) {
    System.out.println(event.with("time", now()).with("job", job).with("kind", kind));
  }

  private double now() {
    return System.nanoTime() / 1e9 + clockOffset;
  }

  private static Duration duration(Json command, String field) {
    return Clock.duration(Double.parseDouble(command.text(field)));
  }

  /** One acquisition and its user code. */
  private final class Work {
    final String id;
    final Thread thread = new Thread(this::run);
    volatile boolean isFinished;
    volatile boolean mustNest;
    private final Tenure client;
    private final Json command;
    private final String name;
    private double stopAt = Double.POSITIVE_INFINITY;
    private double reported;
    private boolean isLost;

    Work(Tenure client, Json command) {
      this.client = client;
      this.command = command;
      id = command.text("job");
      name =
          JsonParser.parseString(command.toString()).getAsJsonObject().get("names").getAsString();
    }

    private void run() {
      try {
        if (command.text("mode").equals("term")) {
          Election election = client.election(name).id(command.text("candidate")).label("job", id);
          lead(election.priority((int) command.number("priority")));
        } else if (command.number("slot") != 0) {
          lock()
              .once(Instant.ofEpochSecond(command.number("slot")))
              .retry()
              .run((held, run) -> work(held));
        } else if (!command.flag("bare")) {
          lock().run(this::work);
        } else {
          try (Held held = lock().acquire()) {
            work(held);
          }
        }
      } catch (InterruptedException | RuntimeException e) {
        emitFailure("log", e);
      }
      jobs.remove(id);
      emit("done", new Json());
    }

    private void lead(Election election) throws InterruptedException {
      if (command.flag("oblivious")) {
        // Only a task keeps its term after a close. The interrupt ends the loop.
        election.run(
            "",
            term -> {
              work(term);
              throw new InterruptedException();
            });
      } else {
        try (Held term = election.lead("")) {
          work(term);
        }
      }
    }

    private Lock lock() {
      Lock lock =
          switch (command.text("mode")) {
            case "permits" -> client.lock(name).permits((int) command.number("permits"));
            case "shared" -> client.lock(name).shared();
            default -> client.lock(name);
          };
      return lock.lockDelay(duration(command, "delay")).label("job", id);
    }

    private void work(Held held) {
      emit("enter", Json.of("token", held.token()));
      if (command.flag("oblivious")) {
        workObliviously(held);
        return;
      }

      if (!command.flag("deaf")) {
        held.onReleaseRequested(reason -> emit("asked", new Json()));
      }
      if (!command.text("write_after").isEmpty()) {
        new Thread(() -> addToSet(held.kv())).start();
      }

      while (tick(held)) {
        if (mustNest) {
          mustNest = false;
          nest();
        }

        try {
          Thread.sleep((long) (TICK * 1000));
        } catch (InterruptedException e) {
          stopSlowly();
        }
      }
      emit("exit", new Json());
    }

    private void nest() {
      try {
        client.lock(name + "-inner").run(Held::check);
        emit("nested", new Json());
      } catch (InterruptedException | RuntimeException e) {
        emitFailure("unsure", e);
      }
    }

    /** Ignores all signals until the job is finished, and then writes. */
    private void workObliviously(Held held) {
      emit("tick", Json.of("until", now() + held.remaining().toNanos() / 1e9));
      Limit.until(() -> isFinished).sleep();

      try {
        emit("wrote", Json.of("token", held.kv().put(name, id)));
      } catch (RuntimeException e) {
        emitFailure(e instanceof StaleException ? "refused" : "unsure", e);
      }
      emit("tick", Json.of("until", now() + held.remaining().toNanos() / 1e9));
      emit("exit", new Json());
    }

    /** Checks the handle, and returns whether the work continues. */
    private boolean tick(Held held) {
      // The clock is read first, so that a pause can only make the deadline earlier.
      double until = now() + held.remaining().toNanos() / 1e9;
      try {
        held.check();
        if (isLost || until > reported + TICK) {
          reported = until;
          emit("tick", Json.of("until", until));
        }
      } catch (LostException e) {
        if (!isLost) {
          isLost = true;
          emitFailure("lost", e);
          stopSlowly();
        }
      }
      return !isFinished && now() < stopAt;
    }

    private void stopSlowly() {
      stopAt = Math.min(stopAt, now() + Double.parseDouble(command.text("linger")));
    }

    /** Reads the set, pauses, and writes it back. Only the guard stops this after a loss. */
    private void addToSet(Keys keys) {
      try {
        String set = keys.get(name).map(KeyValue::value).orElse("");
        emit("read", new Json());
        Thread.sleep(duration(command, "write_after").toMillis());
        emit("wrote", Json.of("token", keys.put(name, set + " " + id)));
      } catch (InterruptedException | RuntimeException e) {
        emitFailure(e instanceof StaleException ? "refused" : "unsure", e);
      }
    }

    private void emitFailure(String kind, Exception error) {
      boolean isDocumented =
          error instanceof TenureException
              || error instanceof InterruptedException
              || Cluster.CLOSED.equals(error.getMessage());
      emit(isDocumented ? kind : "crash", Json.of("text", error.toString()));
    }

    private void emit(String kind, Json event) {
      HolderDriver.this.emit(id, kind, event);
    }
  }
}
