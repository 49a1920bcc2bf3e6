package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.google.gson.JsonElement;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.function.BooleanSupplier;
import java.util.logging.Logger;

/** A test's resources, and access to the cluster that clients/conformance/cluster.py runs. */
final class Fixtures {
  static final Duration PATIENCE = Duration.ofSeconds(60);

  private final Deque<AutoCloseable> opened = new ArrayDeque<>();

  <T extends AutoCloseable> T own(T resource) {
    opened.push(resource);
    return resource;
  }

  Tenure client() {
    return client(Tenure.builder(variable("TENURE_ENDPOINTS")).ttl(PATIENCE));
  }

  Tenure client(Tenure.Builder builder) {
    return own(builder.timeout(PATIENCE).build());
  }

  /** Starts a cluster of one member, for a test that stops it or needs other flags. */
  TestingServer server(String... flags) {
    return own(new TestingServer(Path.of(variable("TENURE_BIN"), "tenured"), flags));
  }

  /** Returns a live list of the library's warnings that contain this text. */
  List<String> warningsAbout(String text) {
    List<String> warnings = new CopyOnWriteArrayList<>();
    Logger logger = Logger.getLogger("org.example.tenure");
    logger.setFilter(entry -> {
      if (entry.getMessage().contains(text)) {
        warnings.add(entry.getMessage());
      }
      return true;
    });
    own(() -> logger.setFilter(null));
    return warnings;
  }

  void close() throws Exception {
    while (!opened.isEmpty()) {
      opened.pop().close();
    }
  }

  static String variable(String name) {
    return Objects.requireNonNull(System.getenv(name), name + " is not set; run .ci/steps/java.sh");
  }

  static String unique() {
    return UUID.randomUUID().toString();
  }

  static JsonElement vectors(String file) throws IOException {
    return JsonParser.parseString(Files.readString(Path.of("../../conformance", file)));
  }

  static List<Json> vectors(String file, String field) throws IOException {
    List<Json> vectors = Json.parse(vectors(file).toString()).list(field);
    assertFalse(vectors.isEmpty());
    return vectors;
  }

  static Json post(Tenure client, String path, Json request) {
    return client.cluster.send(new Call(path, request));
  }

  static void eventually(BooleanSupplier condition) {
    eventually((double) PATIENCE.toSeconds(), condition);
  }

  static void eventually(double seconds, BooleanSupplier condition) {
    Limit limit = Limit.after(seconds);
    while (!condition.getAsBoolean()) {
      assertFalse(limit.isReached(), "the condition did not hold in time");
      limit.atMost(0.02).sleep();
    }
  }

  static <T> Future<T> background(Callable<T> code) {
    FutureTask<T> task = new FutureTask<>(code);
    Threads.start(task);
    return task;
  }

  static Throwable failureOf(Future<?> task) {
    return assertThrows(ExecutionException.class, task::get).getCause();
  }

  /** Runs a command that must succeed, and returns its output. */
  static String run(String... command) throws Exception {
    Process process = new ProcessBuilder(command).redirectErrorStream(true).start();
    try {
      Future<String> output =
          background(() -> new String(process.getInputStream().readAllBytes(), UTF_8));
      assertEquals(0, process.waitFor(), output.get());
      return output.get();
    } finally {
      process.destroyForcibly();
    }
  }
}
