package org.example.tenure;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.file.Path;
import java.util.List;
import java.util.stream.Stream;

/** A cluster of one member, for tests that stop it or need other flags. */
final class LocalMember implements AutoCloseable {
  final int port;
  final String endpoint;
  private final ProcessBuilder command;
  private Process process;

  LocalMember(Path folder, String scheme, String... flags) throws IOException {
    String peer;
    try (var first = new ServerSocket(0, 1, InetAddress.getLoopbackAddress());
        var second = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      port = first.getLocalPort();
      peer = "http://127.0.0.1:" + second.getLocalPort();
    }
    endpoint = scheme + "://127.0.0.1:" + port;

    command =
        new ProcessBuilder(
            Fixtures.variable("TENURE_BIN") + "/tenured",
            "--data-dir=" + folder.resolve("data-" + port),
            "--listen-client-urls=" + endpoint,
            "--advertise-client-urls=" + endpoint,
            "--listen-peer-urls=" + peer,
            "--initial-advertise-peer-urls=" + peer,
            "--initial-cluster=default=" + peer);
    command.command().addAll(List.of(flags));
    command.environment().clear();
    command.redirectErrorStream(true).redirectOutput(folder.resolve(port + ".log").toFile());
    start();
  }

  /** Starts the member. The flags override its usual ones until the next start. */
  void start(String... flags) throws IOException {
    List<String> usual = command.command();
    process = command.command(Stream.concat(usual.stream(), Stream.of(flags)).toList()).start();
    command.command(usual);
  }

  @Override
  public void close() {
    process.destroyForcibly().onExit().join();
  }
}
