package org.example.tenure;

import static org.example.tenure.Fixtures.background;
import static org.example.tenure.Fixtures.eventually;
import static org.example.tenure.Fixtures.unique;
import static org.example.tenure.Fixtures.vectors;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import java.io.IOException;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;

/** Replays cases.json, except the cases with several locks per call. */
final class CasesTest {
  @TestFactory
  Stream<DynamicTest> cases() throws IOException {
    return vectors("cases.json").getAsJsonArray().asList().stream()
        .map(one -> Json.parse(one.toString()))
        .filter(one -> one.list("steps").stream().noneMatch(step -> step.has("locks")))
        .map(one -> dynamicTest(one.text("name"), () -> new Replay().run(one)));
  }

  private static final class Actor {
    Tenure db;
    Held held;
    Future<Held> waiting;
    Registration registration;
    volatile boolean passes;
    private String rank = "";

    synchronized void setRank(String behaviour) {
      rank = behaviour;
      notifyAll();
    }

    synchronized OptionalLong readRank() throws InterruptedException, IOException {
      while (rank.equals("hangs")) {
        wait();
      }
      return switch (rank) {
        case "declines" -> OptionalLong.empty();
        case "fails" -> throw new IOException("the database is down");
        default -> OptionalLong.of(Long.parseLong(rank));
      };
    }
  }

  private static final class Replay {
    private final String prefix = unique();
    private final Fixtures fixtures = new Fixtures();
    private final Map<String, Actor> actors = new HashMap<>();
    private final Map<String, Long> tokens = new HashMap<>();

    void run(Json script) throws Exception {
      Duration ttl = Duration.ofSeconds(script.has("ttl") ? script.number("ttl") : 15);
      try {
        for (Json step : script.list("steps")) {
          Actor actor = actors.computeIfAbsent(step.text("client"), key -> new Actor());
          if (actor.db == null) {
            actor.db =
                fixtures.client(Tenure.builder(Fixtures.variable("TENURE_ENDPOINTS")).ttl(ttl));
          }
          assertEquals(step.text("expect"), outcome(actor, step), step.toString());
        }
      } finally {
        fixtures.close();
      }
    }

    private String outcome(Actor actor, Json step) throws Exception {
      String name = prefix + step.text("lock") + step.text("election") + step.text("service");
      try {
        return switch (step.text("do")) {
          case "acquire" -> {
            hold(actor, step, lock(actor, name, step).acquire());
            yield "held";
          }
          case "lead" -> {
            hold(actor, step, actor.db.election(name).lead(step.text("value")));
            yield "leading";
          }
          case "write" ->
              write(
                  step.has("guard")
                      ? actor.db.kv().guarded(actors.get(step.text("guard")).held.guard())
                      : actor.held.kv());
          case "check" -> actor.held.isValid() ? "held" : "lost";
          case "leader" -> actor.db.election(name).leader().orElse("");
          default -> {
            act(actor, name, step);
            yield "";
          }
        };
      } catch (BusyException e) {
        return "busy";
      } catch (StaleException e) {
        return "stale";
      }
    }

    private void act(Actor actor, String name, Json step) throws Exception {
      long within = step.number("within");
      switch (step.text("do")) {
        case "begin to wait" -> {
          actor.waiting = background(lock(actor, name, step)::acquire);
          fault(List.of("queued", name, "1"));
        }
        case "begin to stand" -> {
          actor.setRank(step.text("rank"));
          Election plain = actor.db.election(name);
          Election election = step.has("rank") ? plain.rank(actor::readRank) : plain;
          actor.waiting = background(() -> election.lead(step.text("value")));
          fault(List.of("stands", name));
        }
        case "set rank" -> actor.setRank(step.text("rank"));
        case "granted", "elected" -> hold(actor, step, actor.waiting.get(within, TimeUnit.SECONDS));
        case "release", "resign" -> actor.held.release();
        case "lost" -> {
          var reason = new CompletableFuture<String>();
          actor.held.onLost(reason::complete);
          assertTrue(reason.get(within, TimeUnit.SECONDS).contains(step.text("because")));
        }
        case "register" -> {
          Service service =
              actor.db.service(name).host("127.0.0.1").port(80).ttl(Duration.ofSeconds(9));
          actor.passes = step.text("check").equals("passes");
          actor.registration =
              (step.has("check")
                      ? service.check(() -> actor.passes, Duration.ofMillis(50))
                      : service)
                  .register();
        }
        case "set check" -> actor.passes = step.text("check").equals("passes");
        case "deregister" -> actor.registration.close();
        case "found" ->
            eventually(
                (double) within, () -> actor.db.resolve(name).all().size() == step.number("count"));
        case "fault" -> fault(step.texts("words"));
        default -> throw new AssertionError("unknown step " + step);
      }
    }

    private String write(Keys keys) {
      // The read waits for a leader, as a write during an election has an unknown outcome.
      keys.get(prefix);
      keys.put(prefix, "value");
      return "written";
    }

    private void hold(Actor actor, Json step, Held held) {
      actor.held = held;
      fixtures.own(held::release);
      assertTrue(step.flag("shared") || held.token() > tokens.getOrDefault(held.name(), 0L));
      tokens.put(held.name(), held.token());
    }

    private void fault(List<String> words) throws Exception {
      Fixtures.run(
          Stream.concat(
                  Stream.of(Fixtures.variable("TENURE_FAULTS")),
                  words.stream().map(word -> word.replace("$", prefix)))
              .toArray(String[]::new));
    }
  }

  private static Lock lock(Actor actor, String name, Json step) {
    Lock lock =
        step.has("of")
            ? actor
                .db
                .semaphore(name, (int) step.number("of"))
                .permits((int) step.number("permits"))
            : actor.db.lock(name);
    lock = step.flag("shared") ? lock.shared() : lock;
    return step.has("wait")
        ? lock.waitAtMost(Clock.duration(Double.parseDouble(step.text("wait"))))
        : lock;
  }
}
