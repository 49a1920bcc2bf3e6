package org.example.tenure;

import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.attribute.PosixFilePermissions;
import java.util.Map;
import org.jspecify.annotations.Nullable;

/** Finds the server's binary for {@link TestingServer}. */
final class ServerBinary {
  private static final String OS = System.getProperty("os.name");
  private static final String ARCH = System.getProperty("os.arch");

  /** The classifier of the artifact {@code tenure-server} for this machine, if there is one. */
  private static final @Nullable String CLASSIFIER =
      OS.equals("Linux")
          ? Map.of("amd64", "linux-x86_64", "aarch64", "linux-aarch_64").get(ARCH)
          : null;

  private ServerBinary() {}

  /**
   * Returns the server in {@code TENURED}, or else that of {@code tenure-server} after copying it
   * into {@code folder}, or else a name for the {@code PATH}.
   */
  static Path find(Path folder) throws IOException {
    String named = System.getenv().getOrDefault("TENURED", "");
    if (!named.isEmpty()) {
      return Path.of(named);
    }

    String resource = "META-INF/tenure/" + CLASSIFIER + "/tenured";
    try (InputStream packaged = ServerBinary.class.getClassLoader().getResourceAsStream(resource)) {
      if (packaged == null) {
        return Path.of("tenured");
      }

      Path copy = folder.resolve("tenured");
      copyInChild(packaged, copy);
      return Files.setPosixFilePermissions(copy, PosixFilePermissions.fromString("rwx------"));
    }
  }

  /**
   * Linux does not run a file that is open for writing. If this process opened it, a child that
   * another thread is starting would inherit the descriptor.
   */
  private static void copyInChild(InputStream source, Path target) throws IOException {
    Process writer = new ProcessBuilder("/bin/sh", "-c", "cat > \"$0\"", target.toString()).start();
    try (OutputStream input = writer.getOutputStream()) {
      source.transferTo(input);
    }
    if (writer.onExit().join().exitValue() != 0) {
      throw new IOException("cannot write " + target);
    }
  }

  static String installationAdvice() {
    if (CLASSIFIER == null) {
      return "tenure-server has no binary for %s on %s; run the tests in a Linux container, or build"
              .formatted(OS, ARCH)
          + " tenured with Cargo and set TENURED";
    }
    return "add the test dependency tenure-server with the classifier "
        + CLASSIFIER
        + ", or set TENURED to the server's binary";
  }
}
