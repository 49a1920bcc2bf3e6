package org.example.tenure;

import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.RepeatedTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;

/** The server that applications use in their tests. */
@Timeout(120)
final class TestingServerTest {
  private static final Path BINARY = Path.of(Fixtures.variable("TENURE_BIN"), "tenured");
  private static final List<TestingServer> used = new ArrayList<>();

  @RegisterExtension static final TenureExtension shared = new TenureExtension(BINARY);
  @RegisterExtension final TenureExtension server = new TenureExtension(BINARY);

  TestingServerTest() {
    used.add(server);
  }

  @AfterAll
  static void serversOfSingleTestsAreClosed() {
    used.forEach(closed -> assertThrows(IllegalStateException.class, closed::start));
  }

  @Test
  void everyHolderKnowsOfABreakWhenItReturns() throws Exception {
    try (Tenure db = Tenure.connect(server.endpoints())) {
      Held unrelated = shared.connect().lock("report").acquire();
      for (int round = 0; round < 10; round++) {
        Held other = db.lock("report").shared().acquire();
        var heard = new AtomicBoolean();
        other.onLost(reason -> heard.set(true));

        assertThrows(
            LostException.class,
            () ->
                db.lock("report")
                    .shared()
                    .run(held -> {
                      server.breakLock("report");
                      assertTrue(Thread.interrupted() && heard.get());
                      assertFalse(held.isValid() || other.isValid());
                    }));
        assertTrue(db.lock("report").tryAcquire().orElseThrow().release());
        assertFalse(other.release());
      }
      assertTrue(unrelated.release());
    }
  }

  @Test
  void outageEndsGrantsAndKeepsData() throws Exception {
    try (Tenure db = Tenure.builder(server.endpoints()).ttl(Duration.ofSeconds(3)).build()) {
      db.kv().put("key", "kept");
      Held held = db.lock("report").acquire();
      server.stop();
      eventually(() -> !held.isValid());

      server.start();
      assertEquals("kept", db.kv().get("key").orElseThrow().value());
      assertFalse(held.release());
    }
  }

  @Test
  void deposedLeaderKnowsItWhenTheCallReturns() throws Exception {
    Election election = server.connect().election("scheduler");
    Held first = election.lead("a");
    server.depose("scheduler");
    assertFalse(first.isValid());

    try (Held second = server.connect().election("scheduler").lead("b")) {
      assertTrue(second.token() > first.token());
    }
    assertFalse(first.release());
    assertThrows(IllegalStateException.class, () -> server.depose("scheduler"));
  }

  @Test
  void serverOutlastsShutdownHooksButNotTheJvm(@TempDir Path temporary) throws Exception {
    Process jvm =
        new ProcessBuilder(
                ProcessHandle.current().info().command().orElseThrow(),
                "-XX:TieredStopAtLevel=1",
                "-Djava.io.tmpdir=" + temporary,
                "-classpath",
                System.getProperty("java.class.path"),
                ForgetfulTest.class.getName(),
                BINARY.toString())
            .redirectError(ProcessBuilder.Redirect.INHERIT)
            .start();

    assertEquals("released true", jvm.inputReader().readLine());
    assertEquals(0, jvm.waitFor());
    eventually(() -> temporary.toFile().list().length == 0);
  }

  /** Leaves its server running, and uses it in a shutdown hook as Spring's cached contexts do. */
  static final class ForgetfulTest {
    public static void main(String[] arguments) throws Exception {
      Tenure db = new TestingServer(Path.of(arguments[0])).connect();
      Held held = db.lock("report").acquire();
      Runnable finish =
          () -> {
            for (int write = 0; write < 20; write++) {
              held.kv().put("step", "" + write);
            }
            System.out.println("released " + held.release());
          };
      Runtime.getRuntime().addShutdownHook(new Thread(finish));
    }
  }

  @RepeatedTest(2)
  void outageOfASharedServerEndsWithItsTest() {
    assertTrue(shared.connect().kv().get("key").isEmpty());
    shared.stop();
  }

  @Test
  void mistakesAreExplained() {
    var missing =
        assertThrows(UncheckedIOException.class, () -> new TestingServer(Path.of("no/tenured")));
    assertTrue(missing.getMessage().contains("set TENURED"));

    var refused =
        assertThrows(IllegalStateException.class, () -> new TestingServer(BINARY, "--nonsense"));
    assertTrue(refused.getMessage().contains("nonsense"));

    assertThrows(IllegalStateException.class, () -> server.breakLock("free"));
  }
}
