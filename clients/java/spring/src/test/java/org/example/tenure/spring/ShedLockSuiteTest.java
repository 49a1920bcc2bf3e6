package org.example.tenure.spring;

import static org.example.tenure.spring.SecuredServer.await;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertFalse;

import java.util.Optional;
import net.javacrumbs.shedlock.core.ExtensibleLockProvider;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.test.support.AbstractExtensibleLockProviderIntegrationTest;
import org.example.tenure.Tenure;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Timeout;
import org.springframework.context.ConfigurableApplicationContext;

/** ShedLock's own tests of a provider, which expect {@code lockAtMostFor} to end a lock. */
@Timeout(900)
class ShedLockSuiteTest extends AbstractExtensibleLockProviderIntegrationTest {
  @AutoClose
  private static final ConfigurableApplicationContext context =
      Application.start("tenure.shedlock-enforce-at-most-for=true", "tenure.shutdown-grace=0");

  private final LockProvider rival =
      new TenureLockProvider(context.getBean(Tenure.class), "shedlock/");

  @Override
  protected ExtensibleLockProvider getLockProvider() {
    return context.getBean(ExtensibleLockProvider.class);
  }

  @Override
  protected void assertUnlocked(String name) {
    assertDoesNotThrow(() -> await(() -> rivalRuns(name)));
  }

  @Override
  protected void assertLocked(String name) {
    assertFalse(rivalRuns(name));
  }

  private boolean rivalRuns(String name) {
    Optional<SimpleLock> lock = rival.lock(lockConfig(name));
    lock.ifPresent(SimpleLock::unlock);
    return lock.isPresent();
  }
}
