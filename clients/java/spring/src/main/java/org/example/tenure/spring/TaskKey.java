package org.example.tenure.spring;

import java.time.Duration;
import java.time.Instant;
import java.time.format.DateTimeParseException;
import java.time.temporal.ChronoUnit;
import java.util.NavigableSet;
import java.util.Optional;
import java.util.TreeSet;
import net.javacrumbs.shedlock.core.ClockProvider;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.example.tenure.Held;
import org.example.tenure.KeyValue;
import org.example.tenure.Keys;
import org.example.tenure.TenureException;

/**
 * One run's use of the key that says until when a ShedLock task must not start, like the column
 * {@code lock_until} of the JDBC provider.
 *
 * <p>The value is nothing but a time. Its digits below the millisecond come from the fencing token,
 * so a run recognizes its value after it has lost its lock. One thread uses it at a time.
 */
final class TaskKey {
  private static final Log LOG = LogFactory.getLog(TenureLockProvider.class);
  private static final Duration RETRY_INTERVAL = Duration.ofSeconds(1);
  private static final long TAGS = 999_999;

  private final Keys keys;
  private final Held held;

  /** The values that this run may have left: several after writes with an unknown outcome. */
  private final NavigableSet<Instant> written = new TreeSet<>();

  private boolean hasWarned;

  TaskKey(Keys keys, Held held) {
    this.keys = keys;
    this.held = held;
  }

  static Instant lockedUntil(KeyValue entry) {
    try {
      return Instant.parse(entry.value()).truncatedTo(ChronoUnit.MILLIS);
    } catch (DateTimeParseException e) {
      throw new IllegalStateException(
          "the value of key " + entry.key() + " is not a time; delete it or use another prefix", e);
    }
  }

  /** Writes the key if it is unchanged since {@code revision}. */
  boolean take(long revision, Instant until) {
    return held.kv().replace(held.name(), revision, remember(until).toString());
  }

  /** Moves the time. Throws if this run has lost both the key and the lock. */
  void extend(Instant until) {
    Instant value = remember(until);
    if (!replaceOwn(value)) {
      TenureLock.checkNotLost(held);
      held.kv().put(held.name(), value.toString());
    }
    written.removeIf(earlier -> !earlier.equals(value));
  }

  /** Moves the time back, unless a later run has the key. Outlasts an outage in the background. */
  @SuppressWarnings("FutureReturnValueIgnored") // The retries end by themselves.
  void shorten(Instant until) {
    Instant latest = written.last().truncatedTo(ChronoUnit.MILLIS);
    if (!latest.isAfter(until) || !latest.isAfter(ClockProvider.now())) {
      return;
    }

    try {
      replaceOwn(until);
    } catch (TenureException | IllegalStateException e) {
      if (!hasWarned) {
        hasWarned = true;
        LOG.warn(
            "cannot reset key %s, so its task may not run before %s: %s"
                .formatted(held.name(), latest, e.getMessage()));
      }
      if (e instanceof TenureException) {
        Background.after(RETRY_INTERVAL, () -> shorten(until));
      }
    }
  }

  private Instant remember(Instant until) {
    Instant value = until.truncatedTo(ChronoUnit.MILLIS).plusNanos(1 + held.token() % TAGS);
    written.add(value);
    return value;
  }

  private boolean replaceOwn(Instant value) {
    Optional<KeyValue> own = keys.get(held.name()).filter(this::isOwn);
    return own.isPresent() && keys.replace(held.name(), own.get().modRevision(), value.toString());
  }

  private boolean isOwn(KeyValue entry) {
    return written.stream().map(Instant::toString).anyMatch(entry.value()::equals);
  }
}
