package org.example.tenure.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import org.example.tenure.Held;
import org.example.tenure.TestingServer;
import org.springframework.util.FileSystemUtils;

/**
 * One member for all tests, from the folder TENURE_BIN. Applications reach it through mTLS, as a
 * user with only the permissions that the README lists.
 */
final class SecuredServer {
  static final SecuredServer SHARED = new SecuredServer();

  private final Path binaries =
      Path.of(Objects.requireNonNull(System.getenv("TENURE_BIN"), "TENURE_BIN is not set"))
          .toAbsolutePath();
  private final Path home;
  private final String url;

  private SecuredServer() {
    try {
      home = Files.createTempDirectory("tenure-spring");
      Runtime.getRuntime()
          .addShutdownHook(new Thread(() -> FileSystemUtils.deleteRecursively(home.toFile())));
      url = "https://127.0.0.1:" + freePort();
      run(command("secure --hosts 127.0.0.1 --users app"));

      // It also listens in clear text, where a caller without a password has no permissions.
      new TestingServer(
          binaries.resolve("tenured"),
          "--initial-auth=root-certificate",
          "--bcrypt-cost=4",
          "--listen-client-http-urls=" + url,
          "--client-cert-auth",
          "--trusted-ca-file=" + file("ca.crt"),
          "--cert-file=" + file("127.0.0.1/server.crt"),
          "--key-file=" + file("127.0.0.1/server.key"));
      await(() -> asRoot("user list").start().waitFor() == 0);

      administer("user add guest:secret");
      administer("user add app --no-password");
      for (String grant :
          List.of(
              "lock shedlock/", "keys shedlock/", "lock app/", "election app/", "service web")) {
        administer("grant app " + grant);
      }
    } catch (Exception e) {
      throw new IllegalStateException("cannot start the server", e);
    }
  }

  /** Returns an application's arguments. Each of {@code more} adds or replaces a property. */
  String[] arguments(String... more) {
    Map<String, String> properties = new HashMap<>();
    properties.put("tenure.endpoints", url);
    properties.put("tenure.shedlock-prefix", "shedlock/");
    properties.put("tenure.cacert", file("ca.crt"));
    properties.put("tenure.cert", file("app.crt"));
    properties.put("tenure.key", file("app.key"));
    properties.put("spring.main.banner-mode", "off");
    properties.put("management.endpoints.web.exposure.include", "health");
    properties.put("spring.cloud.consul.enabled", "false");
    properties.put("logging.level.root", "off");
    for (String property : more) {
      String[] pair = property.split("=", 2);
      properties.put(pair[0], pair[1]);
    }
    return properties.entrySet().stream().map(entry -> "--" + entry).toArray(String[]::new);
  }

  String file(String name) {
    return home.resolve("tenure-secure").resolve(name).toString();
  }

  /** Runs a command as root, and returns its output. */
  String administer(String arguments) throws Exception {
    return run(asRoot(arguments));
  }

  /** Breaks a lock, and waits until its holder knows. */
  void revoke(Held held) throws Exception {
    administer("break " + held.name() + " --skip-delay --reason test --token " + held.token());
    await(() -> !held.isValid());
  }

  /** Stops the server's process until the result is closed. */
  AutoCloseable freeze() throws Exception {
    ProcessHandle process =
        ProcessHandle.current()
            .children()
            .filter(child -> child.info().commandLine().orElse("").contains("-urls=" + url))
            .findAny()
            .orElseThrow();
    run(new ProcessBuilder("sh", "-c", "kill -STOP " + process.pid()));
    return () -> run(new ProcessBuilder("sh", "-c", "kill -CONT " + process.pid()));
  }

  static void await(Callable<Boolean> condition) throws Exception {
    long start = System.nanoTime();
    while (!condition.call()) {
      assertTrue(System.nanoTime() - start < TimeUnit.MINUTES.toNanos(1), "waited for a minute");
      Thread.sleep(20);
    }
  }

  private ProcessBuilder asRoot(String arguments) {
    ProcessBuilder command = command(arguments + " --endpoints " + url);
    command
        .command()
        .addAll(
            List.of(
                "--cacert", file("ca.crt"), "--cert", file("root.crt"), "--key", file("root.key")));
    return command;
  }

  private ProcessBuilder command(String arguments) {
    ProcessBuilder command = new ProcessBuilder(binaries.resolve("tenure").toString());
    command.command().addAll(List.of(arguments.split(" ")));
    command.environment().keySet().removeIf(name -> name.startsWith("TENURE_"));
    return command.directory(home.toFile()).redirectErrorStream(true);
  }

  private static String run(ProcessBuilder command) throws Exception {
    Process child = command.start();
    String output = new String(child.getInputStream().readAllBytes(), UTF_8);
    assertEquals(0, child.waitFor(), output);
    return output;
  }

  private static int freePort() throws IOException {
    try (var socket = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      return socket.getLocalPort();
    }
  }
}
