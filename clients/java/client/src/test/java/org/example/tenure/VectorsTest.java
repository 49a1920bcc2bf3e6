package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.example.tenure.Fixtures.eventually;
import static org.example.tenure.Fixtures.unique;
import static org.example.tenure.Fixtures.vectors;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonParser;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.time.ZoneId;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** Replays the shared vectors of clients/conformance/. */
final class VectorsTest extends ClientTestBase {
  @Test
  void endpointsAreParsedOrRefused() throws Exception {
    for (Json vector : vectors("endpoints.json", "accepted")) {
      assertEquals(
          vector.list("endpoints").stream()
              .map(one -> List.of(one.text("host"), (int) one.number("port"), one.text("tls_name")))
              .toList(),
          Endpoint.parseAll(vector.text("text"), vector.flag("has_ca")).stream()
              .map(one -> List.of(one.host(), one.port(), one.isTls() ? one.tlsName() : ""))
              .toList());
    }
    for (Json vector : vectors("endpoints.json", "refused")) {
      var error =
          assertThrows(
              IllegalArgumentException.class,
              () -> Tenure.connect(vector.text("text")),
              vector.toString());
      assertFalse(error.getMessage().contains("secret"));
    }
  }

  @Test
  void patienceFollowsTheCalls() throws Exception {
    for (Json vector : vectors("members.json", "patience")) {
      Patience patience = new Patience();
      seconds(vector, "calls_ms").forEach(patience::record);
      assertEquals(
          vector.number("patience_ms"), Math.round(patience.seconds() * 1000), vector.text("name"));
    }
  }

  @Test
  void onlyAClearGainIsWorthAMove() throws Exception {
    for (Json vector : vectors("members.json", "moves")) {
      assertEquals(
          vector.text("to").isEmpty() ? -1 : vector.number("to"),
          Chooser.worthMoving(
              (double) vector.number("own_ms") / 1000, seconds(vector, "others_ms")),
          vector.text("name"));
    }
  }

  private static List<Double> seconds(Json vector, String field) {
    var millis = JsonParser.parseString(vector.toString()).getAsJsonObject().getAsJsonArray(field);
    return millis.asList().stream()
        .map(one -> one.isJsonNull() ? Clock.NEVER : one.getAsDouble() / 1000)
        .toList();
  }

  @Test
  void guardsAreParsedOrRefused() throws Exception {
    Json file = Json.parse(vectors("guards.json").toString());
    for (Json vector : file.list("accepted")) {
      assertEquals(
          vector.list("guards").stream()
              .map(one -> List.of(one.text("key"), one.text("token")))
              .toList(),
          Guard.parse(vector.text("text")).stream()
              .map(one -> List.of(new String(one.bytes("key"), UTF_8), one.text("create_revision")))
              .toList());
    }

    String most = "a=1" + ",a=1".repeat((int) file.number("guards_max") - 1);
    String longest = "a".repeat((int) file.number("bytes_max") - 2) + "=1";
    assertEquals(file.number("guards_max"), Guard.parse(most).size());
    assertEquals(1, Guard.parse(longest).size());
    Stream.concat(file.texts("refused").stream(), Stream.of(most + ",a=1", "a" + longest))
        .forEach(text ->
            assertThrows(IllegalArgumentException.class, () -> db.kv().guarded(text), text));
  }

  @Test
  void grantsHaveTheirGuards() throws Exception {
    for (Json vector : vectors("guards.json", "grants")) {
      List<String> names =
          vector.has("locks") ? vector.texts("locks") : List.of(vector.text("election"));
      if (names.size() > 1) {
        continue;
      }
      Lock lock =
          vector.has("of")
              ? db.semaphore(names.get(0), (int) vector.number("of"))
                  .permits((int) vector.number("permits"))
              : db.lock(names.get(0));
      try (Held held = vector.has("locks") ? lock.acquire() : db.election(names.get(0)).lead("")) {
        assertEquals(
            vector
                .text("text")
                .replace("SESSION", "%016x".formatted(held.acquisition.session.id))
                .replace("OWNER", held.acquisition.ticket.owner())
                .replace("TOKEN", "" + held.token()),
            held.guard());
        assertTrue(held.kv().put(name, "") > held.token());
      }
    }
  }

  @Test
  void errorsLeadToTheirNextStep() throws Exception {
    for (Json vector : vectors("retries.json", "errors")) {
      Json error =
          Json.of("code", vector.number("code"))
              .with("message", vector.text("message"))
              .with("details", List.of(Json.of("reason", vector.text("reason"))));
      replay(vector, new FakeMember.Reply(400, vector.map("metadata"), error.toString()));
      vector.map("metadata").forEach(error::with);
      replay(vector, new FakeMember.Reply(200, Map.of(), Json.of("error", error).toString()));
    }
    for (Json vector : vectors("retries.json", "proxy_pages")) {
      replay(
          vector, new FakeMember.Reply((int) vector.number("status"), Map.of(), "<h1>Sorry</h1>"));
    }
  }

  /** Omits the login before a final error, because a page is an outage after any contact. */
  private Tenure clientFor(Json vector, String endpoints) {
    Tenure.Builder builder = Tenure.builder(endpoints);
    return fixtures.client(vector.text("retry").equals("never") ? builder : builder.user("u", "p"));
  }

  private void replay(Json vector, FakeMember.Reply reply) throws IOException {
    try (var first = new FakeMember();
        var second = new FakeMember();
        Tenure client = clientFor(vector, first.endpoint() + "," + second.endpoint())) {
      boolean isFirst =
          client.cluster.members.current(Limit.after(60)).endpoint.port() == first.port();
      FakeMember used = isFirst ? first : second;
      used.script.add(reply);
      if (vector.text("retry").equals("never")) {
        assertThrows(RefusedException.class, () -> client.kv().get("k"), vector.toString());
        return;
      }

      if (vector.text("executed").equals("unknown")) {
        assertThrows(
            OutcomeUnknownException.class, () -> client.kv().put("k", ""), vector.toString());
      }
      client.kv().put("k", "");
      assertEquals(
          vector.text("retry").equals("elsewhere") ? 1 : 2, used.calls.get(), vector.toString());
      assertEquals(
          vector.text("retry").equals("login") ? 2 : 1, used.logins.get(), vector.toString());
    }
  }

  @Test
  void triggersHaveTheirSlots() throws Exception {
    for (Json vector : vectors("once.json", "slots")) {
      var slot = new AtomicLong();
      runJob(
          unique(), vector.object("trigger"), (held, run) -> slot.set(run.slot().getEpochSecond()));
      assertEquals(vector.number("slot"), slot.get(), vector.text("case"));
    }
  }

  @Test
  void recordsDecideWhetherJobsRun() throws Exception {
    for (Json vector : vectors("once.json", "decisions")) {
      db.kv().put("once/" + name, vector.object("record").toString());
      Callable<Boolean> job = () -> runJob(name, vector.object("trigger"), (held, run) -> {});
      if (vector.text("outcome").equals("refused")) {
        assertThrows(RefusedException.class, job::call, vector.text("case"));
      } else {
        assertEquals(vector.text("outcome").equals("due"), job.call(), vector.text("case"));
      }
    }
  }

  private boolean runJob(String lock, Json trigger, Job.Body<RuntimeException> body)
      throws InterruptedException {
    Job job =
        trigger.has("slot")
            ? db.lock(lock).once(Instant.ofEpochSecond(trigger.number("slot")))
            : db.lock(lock).oncePer(Duration.ofSeconds(trigger.number("period_s")));
    job = trigger.has("time_zone") ? job.timeZone(ZoneId.of(trigger.text("time_zone"))) : job;
    return (trigger.flag("retry") ? job.retry() : job).runAt(trigger.number("unix_ms"), body);
  }

  @Test
  void trafficFollowsTheShares() throws Exception {
    Json file = Json.parse(vectors("traffic.json").toString());
    for (String key : file.map("services").keySet()) {
      List<Json> instances = file.object("services").list(key);
      instances.forEach(instance -> register(name + key, instance));

      Resolver resolver = db.resolve(name + key);
      List<String> expected =
          instances.stream()
              .filter(one -> one.number("share") > 0)
              .map(one -> one.text("id"))
              .sorted()
              .toList();
      eventually(() -> resolver.all().stream().map(Instance::id).toList().equals(expected));

      List<String> picks =
          Stream.generate(resolver::pick)
              .limit(10_000)
              .flatMap(Optional::stream)
              .map(Instance::id)
              .toList();
      long total = Math.max(instances.stream().mapToLong(one -> one.number("share")).sum(), 1);
      for (Json instance : instances) {
        assertEquals(
            1e4 * instance.number("share") / total,
            Collections.frequency(picks, instance.text("id")),
            400);
      }
    }
  }

  @Test
  void registrationNamesThisMachineUnlessItsHostIsElsewhere() {
    List<String> local = List.of("127.0.0.1", Host.NAME + ".example");
    for (String host : List.of(local.get(0), local.get(1), "203.0.113.9", Host.NAME + "0")) {
      Registration registration = db.service(name).host(host).port(80).register();
      Json found = post("/v1/registry/lookup", Json.of("services", Json.of("service", name)));
      registration.close();

      String machine = found.first("instances").object("registration").text("machine");
      assertEquals(local.contains(host) ? Host.NAME : "", machine, host);
    }
  }

  private void register(String service, Json instance) {
    List<Health> healths =
        instance.texts("health").stream()
            .map(text -> Health.valueOf(text.replace("HEALTH_", "")))
            .toList();
    Registration registration =
        db.service(service)
            .id(instance.text("id"))
            .weight((int) instance.number("weight"))
            .health(healths.get(0))
            .register();
    healths.stream().skip(1).forEach(health -> registration.health(health, ""));
    instance
        .list("changes")
        .forEach(change ->
            post(
                "/v1/registry/set-instance",
                change.with("service", service).with("id", registration.id())));
  }
}
