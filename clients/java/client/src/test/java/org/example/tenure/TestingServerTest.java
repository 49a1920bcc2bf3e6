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
                    .run(
                        held -> {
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
