package org.example.tenure;

import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.UnknownHostException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

/** The connection contract. */
final class ConnectionsTest extends ClientTestBase {
  @TempDir Path folder;

  @Test
  void everyAddressOfANameIsUsedAlsoAfterLookupsFail() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    AtomicInteger lookups = new AtomicInteger();
    Tenure client =
        fixtures.client(
            Tenure.builder("db.test:" + member.port())
                .lookup(host -> {
                  if (lookups.incrementAndGet() > 1) {
                    throw new UnknownHostException(host);
                  }
                  return new InetAddress[] {loopback(2), loopback(1)};
                }));

    member.script.add(new FakeMember.Reply(503, Map.of(), ""));
    assertTrue(client.kv().get(name).isEmpty());
    assertEquals("db.test:" + member.port(), member.host);
    eventually(() -> lookups.get() > 1);
  }

  @Test
  void limitsCoverASilentEndpoint() throws Exception {
    ServerSocket silent = fixtures.own(new ServerSocket(0, 50, loopback(1)));
    Tenure.Builder builder = Tenure.builder("127.0.0.1:" + silent.getLocalPort());
    Tenure hasty = fixtures.own(builder.timeout(Duration.ofMillis(300)).build());
    Tenure patient = fixtures.own(builder.timeout(Duration.ofHours(1)).build());

    assertThrows(TenureException.class, hasty.lock(name)::acquire);
    assertThrows(TenureException.class, () -> hasty.kv().put(name, new byte[8 << 20]));
    assertThrows(
        OutcomeUnknownException.class, () -> patient.lock(name).acquire(Duration.ofNanos(1)));
  }

  @Test
  void watchesTakeTurnsToOpenTheirStreams() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    Tenure client = fixtures.client(Tenure.builder(member.endpoint()));
    var arrivals = new CopyOnWriteArrayList<Double>();
    member.beforeReply =
        () -> {
          arrivals.add(Clock.now());
          Limit.until(client.cluster::isClosed).sleep();
        };

    double began = Clock.now();
    for (int i = 0; i <= Registry.OPENINGS_MAX; i++) {
      String service = name + i;
      var _ = Fixtures.background(() -> client.resolve(service));
    }

    // The last watch gets its turn only when the attempt of another one has timed out.
    eventually(() -> arrivals.size() > Registry.OPENINGS_MAX);
    assertTrue(arrivals.get(Registry.OPENINGS_MAX) - began >= Cluster.ATTEMPT_SECONDS);
  }

  @Test
  void refusedWriteIsNotRetriedWithoutTimeForTheResponse() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    Tenure client =
        fixtures.own(Tenure.builder(member.endpoint()).timeout(Duration.ofSeconds(6)).build());
    Json error = Json.of("code", 14).with("message", "etcdserver: no leader");
    member.script.add(new FakeMember.Reply(503, Map.of(), error.toString()));
    member.beforeReply = () -> Limit.after(4.6).sleep();

    assertThrows(UnavailableException.class, () -> client.kv().put(name, ""));
    assertEquals(1, member.calls.get());
  }

  @Test
  void attemptThatIsCutShortDoesNotHideTheCause() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    Tenure client =
        fixtures.own(Tenure.builder(member.endpoint()).timeout(Duration.ofSeconds(3)).build());
    member.script.add(new FakeMember.Reply(503, Map.of(), "no backend"));
    member.beforeReply = () -> Limit.after(member.script.isEmpty() ? 10 : 0).sleep();

    var error = assertThrows(OutcomeUnknownException.class, () -> client.kv().get(name));
    assertTrue(error.getMessage().contains("no backend"), error.getMessage());
  }

  @Test
  void pauseOfThisProcessDoesNotCountAgainstTheMember() throws Exception {
    FakeMember member = fixtures.own(new FakeMember());
    Tenure client =
        fixtures.own(Tenure.builder(member.endpoint()).timeout(Duration.ofSeconds(3)).build());
    String pause = "kill -STOP $PPID; sleep 3; kill -CONT $PPID; sleep 0.2";
    member.beforeReply = () -> assertDoesNotThrow(() -> Fixtures.run("sh", "-c", pause));

    assertEquals(5, client.kv().put(name, ""));
  }

  @Test
  void resolverFollowsAClusterWhoseDataWasReplaced() throws Exception {
    TestingServer member = fixtures.server("--data-dir=" + folder.resolve("old"));
    member.stop();
    Fixtures.run("cp", "-R", folder + "/old", folder + "/new");
    member.start();

    Tenure client = fixtures.client(Tenure.builder(member.endpoints()));
    Json old = Json.of("service", name).with("id", "old").with("incarnation", 1).with("ttl_s", 600);
    Fixtures.post(
        client,
        "/v1/registry/register",
        Json.of("registration", old).with("health", "HEALTH_PASSING"));
    Resolver resolver = client.resolve(name);
    assertEquals(1, resolver.all().size());
    member.stop();

    // The new history passes the old revision at an address that the resolver does not know.
    TestingServer twin = fixtures.server("--data-dir=" + folder.resolve("new"));
    Keys keys = twin.connect().kv();
    for (int i = 0; i < 20; i++) {
      keys.put(name, "");
    }
    twin.stop();

    Files.move(folder.resolve("old"), folder.resolve("aside"));
    Files.move(folder.resolve("new"), folder.resolve("old"));
    member.start();
    eventually(() -> resolver.all().isEmpty());
  }

  @Test
  void writeAvoidsAConnectionThatWasClosed() throws Exception {
    TestingServer member = fixtures.server();
    Keys keys = fixtures.client(Tenure.builder(member.endpoints())).kv();
    keys.get(name);
    member.stop();
    member.start();
    fixtures.client(Tenure.builder(member.endpoints())).kv().get(name);
    assertTrue(keys.replace(name, 0, ""));
  }

  @Test
  void newClusterEndsGrantsAndGetsTheRegistrations() throws Exception {
    TestingServer before = fixtures.server("--data-dir=" + folder.resolve("before"));
    Tenure.Builder direct = Tenure.builder(before.endpoints());
    fixtures.client(direct).kv().get(name);
    TestingServer after = fixtures.server("--data-dir=" + folder.resolve("after"));
    Tenure other = fixtures.client(Tenure.builder(after.endpoints()));
    other.service(name).register();
    after.stop();

    Tenure client = fixtures.client(Tenure.builder(before.endpoints()).ttl(Duration.ofSeconds(3)));
    Held held = client.lock(name).acquire();
    client.service(name).register();
    Resolver resolver = client.resolve(name);
    before.stop();
    Files.move(folder.resolve("before"), folder.resolve("aside"));
    Files.move(folder.resolve("after"), folder.resolve("before"));
    before.start();

    eventually(() -> resolver.all().size() == 2);
    assertFalse(held.isValid());
    assertThrows(StaleException.class, () -> held.kv().put(name, ""));
    assertFalse(held.release());
  }

  @Test
  void tlsFailuresAreReportedAtOnceAndFilesAreReloaded() throws Exception {
    Path good = certificates("good");
    Path other = certificates("other");
    int port = freePort();
    TestingServer server = serveTls(port, good);
    // The CA that matters follows another one without a newline.
    String unrelated = Files.readString(certificates("unrelated").resolve("ca.crt")).strip();
    Files.writeString(good.resolve("ca.crt"), unrelated + Files.readString(good.resolve("ca.crt")));
    String clearText = server.endpoints().replace("127.0.0.1", "db.test");
    String endpoint = "db.test:" + port;
    secure("wrong.test:" + port + "," + endpoint, good, good)
        .lock(name)
        .run(held -> held.kv().put(name, "v"));

    Tenure outdated = secure(endpoint, other, other);
    for (Tenure client :
        List.of(
            outdated,
            secure(endpoint, good, other),
            secure("wrong.test:" + port, good, good),
            secure(clearText, good, good))) {
      assertThrows(
          UntrustedException.class, () -> client.lock(name).acquire(Duration.ofSeconds(20)));
      // The server's alert races with the request.
      for (int size = 1; size < 1 << 20; size *= 2) {
        byte[] value = new byte[size];
        assertThrows(UntrustedException.class, () -> client.kv().put(name, value));
      }
      assertThrows(UntrustedException.class, () -> client.resolve(name));
    }

    for (String file : List.of("ca.crt", "root.crt", "root.key")) {
      Files.copy(good.resolve(file), other.resolve(file), StandardCopyOption.REPLACE_EXISTING);
    }
    assertEquals("v", outdated.kv().get(name).orElseThrow().value());
  }

  @ParameterizedTest
  @CsvSource({
    "ec -pkeyopt ec_paramgen_curve:P-256, EC PRIVATE KEY",
    "ec -pkeyopt ec_paramgen_curve:P-384, EC PRIVATE KEY",
    "rsa:2048, RSA PRIVATE KEY"
  })
  void keysInSec1AndPkcs1AreRead(String algorithm, String label) throws Exception {
    Path set = certificates("set");
    String issue =
        """
        cd %s && openssl req -x509 -CA ca.crt -CAkey ca.key -subj /CN=root -nodes -newkey %s \
          -addext basicConstraints=CA:FALSE -keyout new.key -out root.crt &&
        openssl pkey -traditional -in new.key -out root.key
        """
            .formatted(set, algorithm);
    Fixtures.run("sh", "-c", issue);
    assertTrue(Files.readString(set.resolve("root.key")).startsWith("-----BEGIN " + label));

    int port = freePort();
    serveTls(port, set);
    Keys keys = secure("db.test:" + port, set, set).kv();
    keys.put(name, "v");
    assertEquals("v", keys.get(name).orElseThrow().value());
  }

  private TestingServer serveTls(int port, Path set) {
    return fixtures.server(
        "--listen-client-http-urls=https://127.0.0.1:" + port,
        "--cert-file=" + set + "/m/server.crt",
        "--key-file=" + set + "/m/server.key",
        "--client-cert-auth",
        "--trusted-ca-file=" + set + "/ca.crt");
  }

  private static int freePort() throws Exception {
    try (var socket = new ServerSocket(0, 1, loopback(1))) {
      return socket.getLocalPort();
    }
  }

  private Path certificates(String set) throws Exception {
    Fixtures.run(
        Fixtures.variable("TENURE_BIN") + "/tenure",
        "secure",
        "--hosts=m=db.test",
        "--out=" + folder.resolve(set));
    return folder.resolve(set);
  }

  private Tenure secure(String endpoints, Path trusted, Path identity) {
    return fixtures.client(
        Tenure.builder(endpoints)
            .lookup(host -> new InetAddress[] {loopback(1)})
            .ca(trusted.resolve("ca.crt"))
            .certificate(identity.resolve("root.crt"), identity.resolve("root.key")));
  }

  private static InetAddress loopback(int last) throws UnknownHostException {
    return InetAddress.getByAddress(new byte[] {127, 0, 0, (byte) last});
  }
}
