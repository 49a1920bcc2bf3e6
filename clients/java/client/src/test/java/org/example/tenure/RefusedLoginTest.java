package org.example.tenure;

import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Future;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** A candidate outlasts a refused login only if a login of its client has succeeded. */
final class RefusedLoginTest extends ClientTestBase {
  private final TestingServer server = fixtures.server("--bcrypt-cost=4");
  private final Tenure operator = server.connect();

  @BeforeEach
  void addRoot() {
    Fixtures.post(operator, "/v3/auth/user/add", Json.of("name", "root").with("password", "right"));
    Fixtures.post(operator, "/v3/auth/user/grant", Json.of("user", "root").with("role", "root"));
  }

  @Test
  void wrongPasswordEndsRunAndIsLogged() {
    enableAuthentication();
    List<String> errors = fixtures.warningsAbout("no longer campaigning in election " + name);

    assertRefused(campaign(client("wrong")), "password");
    assertEquals(1, errors.size());
  }

  @Test
  void wrongPasswordEndsALatchAndStaysVisible() {
    enableAuthentication();
    List<String> errors = fixtures.warningsAbout("no longer campaigning in election " + name);
    Tenure client = client("wrong");
    LeaderLatch latch = fixtures.own(client.election(name).latch(""));
    latch.start();

    eventually(() -> !errors.isEmpty());
    assertEquals(Map.of(name, latch.failure().orElseThrow()), client.electionFailures());
  }

  @Test
  void wrongPasswordEndsRunAfterAnOutageAtTheStart() {
    enableAuthentication();
    server.stop();
    List<String> retries = fixtures.warningsAbout("retrying the request for election " + name);
    Tenure.Builder builder = Tenure.builder(server.endpoints()).user("root", "wrong");
    Future<?> loop = campaign(fixtures.own(builder.timeout(Duration.ofSeconds(1)).build()));
    eventually(() -> !retries.isEmpty());

    server.start();
    assertRefused(loop, "password");
  }

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void workWithoutAuthenticationIsNoSuccessfulLogin(boolean hasUser) {
    Tenure client = hasUser ? client("wrong") : fixtures.client(Tenure.builder(server.endpoints()));
    client.ping();

    enableAuthentication();
    assertRefused(campaign(client), hasUser ? "password" : "set a user");
  }

  @Test
  void changedPasswordIsReportedUntilItIsRepaired() {
    enableAuthentication();
    Tenure client = client("right");
    client.ping();
    changePassword("right", "other");
    List<String> warnings = fixtures.warningsAbout("cannot stand in election " + name);

    LeaderLatch latch = fixtures.own(client.election(name).latch(""));
    latch.start();
    eventually(() -> latch.failure().isPresent());
    RuntimeException refusal = latch.failure().orElseThrow();
    assertTrue(refusal.getMessage().contains("password"), refusal.getMessage());
    eventually(() -> !refusal.equals(latch.failure().orElseThrow()));
    assertEquals(1, warnings.size());

    changePassword("other", "right");
    eventually(latch::isLeader);
    assertEquals(Optional.empty(), latch.failure());
  }

  private void enableAuthentication() {
    Fixtures.post(operator, "/v3/auth/enable", new Json());
  }

  private void changePassword(String from, String to) {
    Fixtures.post(
        client(from), "/v3/auth/user/changepw", Json.of("name", "root").with("password", to));
  }

  private Tenure client(String password) {
    return fixtures.client(Tenure.builder(server.endpoints()).user("root", password));
  }

  private Future<?> campaign(Tenure client) {
    return Fixtures.background(() -> {
      client.election(name).run("", term -> client.close());
      return true;
    });
  }

  private static void assertRefused(Future<?> loop, String text) {
    eventually(loop::isDone);
    var refusal = assertInstanceOf(RefusedException.class, Fixtures.failureOf(loop));
    assertTrue(refusal.getMessage().contains(text), refusal.getMessage());
  }
}
