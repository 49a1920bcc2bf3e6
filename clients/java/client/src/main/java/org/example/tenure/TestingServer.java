package org.example.tenure;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.ProcessBuilder.Redirect;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/**
 * A real server for an application's tests, on a free loopback port and with temporary data. With
 * JUnit, use {@link TenureExtension}. A server that is not closed is removed after the JVM's exit.
 */
@SuppressWarnings("AddressSelection") // The server listens on this one address.
public class TestingServer implements AutoCloseable {
  private static final String HOST = "127.0.0.1";
  private static final double WAIT_SECONDS_MAX = 60;
  private static final double LISTENER_SECONDS_MAX = 2;

  /**
   * Reads the server's current process ID, and cleans up when its input ends. A shutdown hook would
   * kill the server while other hooks still close their clients, which would then wait for it.
   */
  private static final String JANITOR =
      "trap '' HUP INT TERM; while read -r line; do pid=$line; done;"
          + " [ -z \"$pid\" ] || kill -9 \"$pid\"; rm -rf \"$0\"";

  private final Path folder;
  private final int port;
  private final ProcessBuilder command;
  private final Tenure operator;
  private final List<Tenure> clients = new CopyOnWriteArrayList<>();
  private final Process janitor;
  private @Nullable Process process;
  private volatile boolean isClosed;

  /**
   * Starts the binary that the variable {@code TENURED} names, or else that of the artifact {@code
   * tenure-server}, or else {@code tenured} on the {@code PATH}, and waits until it serves.
   */
  public TestingServer(String... flags) {
    this(List.of(flags), null);
  }

  /** Starts this binary with further flags, and waits until it serves. */
  public TestingServer(Path binary, String... flags) {
    this(List.of(flags), binary);
  }

  private TestingServer(List<String> flags, @Nullable Path given) {
    Path binary;
    try (var listener = new ServerSocket(0, 1, InetAddress.getByName(HOST))) {
      port = listener.getLocalPort();
      folder = Files.createTempDirectory("tenure-testing-");
      janitor =
          new ProcessBuilder("/bin/sh", "-c", JANITOR, folder.toString())
              .redirectOutput(Redirect.DISCARD)
              .redirectError(Redirect.DISCARD)
              .start();
      binary = given != null ? given : ServerBinary.find(folder);
    } catch (IOException e) {
      throw new UncheckedIOException(
          "cannot prepare a server: " + e.getMessage() + "; " + ServerBinary.installationAdvice(),
          e);
    }

    command =
        new ProcessBuilder(
            binary.toString(),
            "--data-dir=" + folder.resolve("data"),
            "--listen-client-urls=http://" + endpoints(),
            "--advertise-client-urls=http://" + endpoints(),
            "--listen-peer-urls=http://" + HOST + ":0");
    command.command().addAll(flags);
    command.environment().keySet().removeIf(name -> name.matches("(TENURED?|ETCD)_.*"));
    command.redirectErrorStream(true).redirectOutput(folder.resolve("log").toFile());

    operator = connect();
    try {
      start();
    } catch (RuntimeException e) {
      close();
      throw e;
    }
  }

  /** Returns the address for {@link Tenure#builder} or Spring's {@code tenure.endpoints}. */
  public final String endpoints() {
    return HOST + ":" + port;
  }

  /** Returns a new client, which is closed with the server. */
  public final synchronized Tenure connect() {
    checkOpen();
    Tenure client = Tenure.connect(endpoints());
    clients.add(client);
    return client;
  }

  /**
   * Revokes all grants of a lock, and frees it at once. When this returns, the checks of its
   * holders in this JVM fail, their tasks are interrupted, and their listeners have had up to 2 s
   * to run.
   *
   * @throws IllegalStateException if the lock is not held
   */
  public final void breakLock(String name) {
    Call inspect = new Call("/v1/locks/inspect", Json.of("name", name).with("limit", 1000));
    List<Json> holders = operator.cluster.send(inspect).list("holders");
    if (holders.isEmpty()) {
      throw new IllegalStateException("cannot break lock " + name + ": it is not held");
    }

    for (Json holder : holders) {
      Json request =
          Json.of("name", name)
              .with("token", holder.number("token"))
              .with("session_id", holder.number("session_id"))
              .with("owner_id", holder.text("owner_id"))
              .with("reason", "broken by a test")
              .with("skip_delay", true);
      List<Acquisition> grants =
          localGrants(holder.number("session_id"), holder.number("token"))
              .filter(grant -> grant.ticket.owner().equals(holder.text("owner_id")))
              .toList();
      operator.cluster.send(new Call("/v1/locks/break", request));
      grants.forEach(TestingServer::awaitLoss);
    }
  }

  /**
   * Ends the current term of an election, as {@link #breakLock} ends a grant.
   *
   * @throws IllegalStateException if there is no leader
   */
  public final void depose(String name) {
    Json state = operator.cluster.send(new Call("/v1/elections/leader", Json.of("name", name)));
    if (state.flag("vacant")) {
      throw new IllegalStateException("cannot depose the leader of " + name + ": there is none");
    }

    Json term = state.object("term");
    long token = term.number("token");
    List<Acquisition> grants =
        localGrants(term.object("leader").number("session_id"), token).toList();
    Json request =
        Json.of("name", name)
            .with("token", token)
            .with("note", "deposed by a test")
            .with("skip_delay", true);
    operator.cluster.send(new Call("/v1/elections/depose", request));
    grants.forEach(TestingServer::awaitLoss);
  }

  /** Begins an outage by killing the server. Holders lose their grants after their TTL. */
  public final synchronized void stop() {
    if (process != null) {
      process.destroyForcibly().onExit().join();
      process = null;
      tellJanitor("");
    }
  }

  /** Ends an outage, if there is one. The server returns with its port and its data. */
  public final void start() {
    try {
      Process started = launch();
      if (!Limit.after(WAIT_SECONDS_MAX).poll(() -> !started.isAlive() || serves())
          || !started.isAlive()) {
        stop();
        throw new IllegalStateException(
            "the server did not start:\n" + Files.readString(folder.resolve("log")));
      }
    } catch (IOException e) {
      throw new UncheckedIOException(
          "cannot run " + command.command().getFirst() + "; " + ServerBinary.installationAdvice(),
          e);
    }
  }

  /** Closes the clients of {@link #connect}, kills the server and deletes its data. */
  @Override
  public final void close() {
    clients.forEach(Tenure::close);
    isClosed = true;
    stop();

    try {
      janitor.outputWriter().close();
      janitor.onExit().join();
    } catch (IOException e) {
      Log.warning("cannot delete " + folder + ": " + e);
    }
  }

  private void tellJanitor(String pid) {
    try {
      janitor.outputWriter().append(pid).append('\n').flush();
    } catch (IOException e) {
      Log.warning("the server in " + folder + " may outlive the tests: " + e);
    }
  }

  private synchronized Process launch() throws IOException {
    checkOpen();
    if (process == null) {
      process = command.start();
      tellJanitor(Long.toString(process.pid()));
    }
    return process;
  }

  private void checkOpen() {
    if (isClosed) {
      throw new IllegalStateException("the server was closed");
    }
  }

  private boolean serves() {
    try {
      // Connecting first avoids the client's pauses between attempts.
      new Socket(HOST, port).close();
      operator.cluster.send(new Call("/v3/kv/range", Json.of("key", new byte[1])), Limit.after(1));
      return true;
    } catch (IOException | TenureException e) {
      // A test may have enabled authentication, or replaced the data.
      return e instanceof RefusedException || e instanceof ClusterChangedException;
    }
  }

  private Stream<Acquisition> localGrants(long sessionId, long token) {
    return Session.LIVE.stream()
        .filter(session -> session.timeline.id == operator.cluster.timeline().id)
        .filter(session -> session.id == sessionId)
        .flatMap(session -> session.acquisitions().stream())
        .filter(grant -> grant.hasToken(token));
  }

  private static void awaitLoss(Acquisition grant) {
    if (!Limit.after(WAIT_SECONDS_MAX).poll(() -> grant.remaining() == 0)) {
      throw new IllegalStateException(
          "the holder of " + grant.claim.subject() + " was not told of its loss");
    }
    Limit.after(LISTENER_SECONDS_MAX).poll(() -> !grant.isSignalling());
  }
}
