package org.example.tenure;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/**
 * The cluster's keys, whose writes may have guards. Reads are linearizable. A write is repeated
 * only if it certainly had no effect. Calls end at the client's timeout, not at an interrupt.
 */
public final class Keys {
  private static final int PAGE_KEYS = 128;

  private final Cluster cluster;
  private final List<Json> guards;
  private final @Nullable Timeline timeline;

  Keys(Cluster cluster, List<Json> guards, @Nullable Timeline timeline) {
    this.cluster = cluster;
    this.guards = guards;
    this.timeline = timeline;
  }

  /** Returns keys whose calls also need this guard, such as {@code TENURE_GUARD}, to hold. */
  @CheckReturnValue
  public Keys guarded(String guard) {
    return new Keys(
        cluster, Stream.concat(guards.stream(), Guard.parse(guard).stream()).toList(), timeline);
  }

  public Optional<KeyValue> get(String key) {
    return execute("range", naming(key)).list("kvs").stream().findFirst().map(KeyValue::new);
  }

  /** Returns the keys with a prefix, in order and all of one revision. */
  public List<KeyValue> list(String prefix) {
    byte[] start = prefix.isEmpty() ? new byte[1] : Arguments.utf8("the prefix", prefix);
    byte[] end = start.clone();
    if (!prefix.isEmpty()) {
      // UTF-8 has no byte 0xff, so this cannot overflow.
      end[end.length - 1]++;
    }

    Json request = Json.of("key", start).with("range_end", end).with("limit", PAGE_KEYS);
    List<KeyValue> found = new ArrayList<>();
    while (true) {
      Json page = execute("range", request);
      List<Json> pairs = page.list("kvs");
      pairs.forEach(pair -> found.add(new KeyValue(pair)));
      if (!page.flag("more") || pairs.isEmpty()) {
        return Collections.unmodifiableList(found);
      }

      byte[] last = pairs.getLast().bytes("key");
      request.with("key", Arrays.copyOf(last, last.length + 1));
      if (!request.has("revision")) {
        request.with("revision", page.object("header").number("revision"));
      }
    }
  }

  /** Writes a key, and returns the revision of the write. */
  public long put(String key, byte[] value) {
    return execute("put", naming(key).with("value", Objects.requireNonNull(value, "value")))
        .object("header")
        .number("revision");
  }

  public long put(String key, String value) {
    return put(key, Arguments.utf8("the value", value));
  }

  /**
   * Writes a key if it was last written at this revision or, for 0, is absent. Returns whether it
   * did.
   */
  public boolean replace(String key, long modRevision, byte[] value) {
    Arguments.require(modRevision >= 0, "the revision must not be negative, got %d", modRevision);
    Json unchanged = naming(key).with("target", "MOD").with("mod_revision", modRevision);
    Json put = naming(key).with("value", Objects.requireNonNull(value, "value"));
    return execute("txn", transaction(List.of(unchanged), "put", put)).flag("succeeded");
  }

  public boolean replace(String key, long modRevision, String value) {
    return replace(key, modRevision, Arguments.utf8("the value", value));
  }

  /** Deletes a key, and returns whether it existed. */
  public boolean delete(String key) {
    return execute("delete_range", naming(key)).number("deleted") > 0;
  }

  private Json execute(String operation, Json request) {
    boolean isRead = operation.equals("range");
    if (guards.isEmpty() || isRead) {
      Call call = new Call("/v3/kv/" + operation.replace("_", ""), request);
      return cluster.send(isRead ? call.stateless() : call.atMostOnce());
    }

    // A restore can bring back the holder key of a grant that has ended.
    Timeline origin = timeline == null ? cluster.timeline() : timeline;
    if (origin.hasEnded()) {
      throw new StaleException("the guard does not hold: " + origin.end);
    }

    // Unlike a header, a comparison cannot be dropped by a proxy.
    Call call = new Call("/v3/kv/txn", transaction(guards, operation, request)).within(origin);
    Json response = cluster.send(call.atMostOnce());
    if (!response.flag("succeeded")) {
      throw new StaleException("the guard does not hold: the grant has ended");
    }
    return response
        .first("responses")
        .object("response_" + operation)
        .with("header", response.object("header"));
  }

  private static Json transaction(List<Json> conditions, String operation, Json request) {
    return Json.of("compare", conditions)
        .with("success", List.of(Json.of("request_" + operation, request)));
  }

  private static Json naming(String key) {
    Arguments.require(!key.isEmpty(), "a key must not be empty");
    return Json.of("key", Arguments.utf8("the key", key));
  }
}
