package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.errorprone.annotations.FormatMethod;
import java.time.Duration;
import java.time.ZoneId;
import java.time.ZoneOffset;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;

/** Checks of arguments against the server's limits, so that mistakes fail before any call. */
final class Arguments {
  static final int TEXT_BYTES_MAX = 256;
  static final int ID_BYTES_MAX = 128;
  private static final int LABELS_MAX = 32;

  private Arguments() {}

  @FormatMethod
  static void require(boolean condition, String format, Object... values) {
    if (!condition) {
      throw new IllegalArgumentException(String.format(Locale.ROOT, format, values));
    }
  }

  /** Encodes a text. Unpaired surrogates are refused, as different texts would become equal. */
  static byte[] utf8(String what, String text) {
    byte[] bytes = Objects.requireNonNull(text, what).getBytes(UTF_8);
    require(new String(bytes, UTF_8).equals(text), "%s contains an unpaired surrogate", what);
    return bytes;
  }

  static String text(String what, String text, int bytesMin, int bytesMax) {
    int size = utf8(what, text).length;
    require(
        size >= bytesMin && size <= bytesMax,
        "%s must have %d to %d bytes, got %d",
        what,
        bytesMin,
        bytesMax,
        size);
    return text;
  }

  static String name(String what, String name) {
    return text(what, name, 1, TEXT_BYTES_MAX);
  }

  static int range(String what, int value, int min, int max) {
    require(
        value >= min && value <= max,
        "%s must be between %d and %d, got %d",
        what,
        min,
        max,
        value);
    return value;
  }

  static double seconds(String what, Duration duration) {
    require(
        !Objects.requireNonNull(duration, what).isNegative(),
        "%s must not be negative, got %s",
        what,
        duration);
    return duration.toSeconds() + duration.toNanosPart() / 1e9;
  }

  static double positiveSeconds(String what, Duration duration) {
    double seconds = seconds(what, duration);
    require(seconds > 0, "%s must be greater than 0", what);
    return seconds;
  }

  /** Rounds a duration up, as the server counts whole seconds. */
  static long wholeSeconds(String what, Duration duration, long min, long max) {
    long seconds = (long) Math.ceil(seconds(what, duration));
    require(
        seconds >= min && seconds <= max,
        "%s must be between %d and %d seconds, got %s",
        what,
        min,
        max,
        duration);
    return seconds;
  }

  /** Returns the IANA name of a time zone, or an empty string for UTC. */
  static String zoneName(ZoneId zone) {
    boolean isUtc = zone.normalized().equals(ZoneOffset.UTC);
    require(
        isUtc || ZoneId.getAvailableZoneIds().contains(zone.getId()),
        "the time zone must have a name such as Europe/London, got %s",
        zone);
    return isUtc ? "" : zone.getId();
  }

  static long ttl(Duration ttl) {
    return wholeSeconds("the TTL", ttl, 1, 86_400);
  }

  /** Returns a copy of a message with one more label. */
  static Json withLabel(Json message, String key, String value) {
    Map<String, String> labels = new HashMap<>(message.map("labels"));
    labels.put(name("a label's key", key), text("a label's value", value, 0, TEXT_BYTES_MAX));
    range("the number of labels", labels.size(), 0, LABELS_MAX);
    return message.copy().with("labels", labels);
  }
}
