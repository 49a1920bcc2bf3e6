package org.example.tenure;

import java.nio.file.Path;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.ExtensionContext;

/**
 * A {@link TestingServer} for a {@code @RegisterExtension} field of JUnit 5 or later.
 *
 * <p>An instance field gives each test a server. That of a static field runs until the JVM exits,
 * because subclasses and Spring's cached contexts share it; an outage ends with its test.
 */
public final class TenureExtension extends TestingServer
    implements BeforeAllCallback, AfterEachCallback {
  private volatile boolean isShared;

  /** Starts the binary that {@link TestingServer#TestingServer(String...)} finds. */
  public TenureExtension(String... flags) {
    super(flags);
  }

  public TenureExtension(Path binary, String... flags) {
    super(binary, flags);
  }

  /** Notes that the field outlives a test, as JUnit calls this only for such fields. */
  @Override
  public void beforeAll(ExtensionContext context) {
    isShared = true;
  }

  @Override
  public void afterEach(ExtensionContext context) {
    if (isShared) {
      start();
    } else {
      close();
    }
  }
}
