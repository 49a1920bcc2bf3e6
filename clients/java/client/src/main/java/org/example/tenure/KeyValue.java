package org.example.tenure;

import static java.nio.charset.StandardCharsets.UTF_8;

/** A key with its value. */
public final class KeyValue {
  private final String key;
  private final byte[] value;
  private final long modRevision;

  KeyValue(Json pair) {
    key = new String(pair.bytes("key"), UTF_8);
    value = pair.bytes("value");
    modRevision = pair.number("mod_revision");
  }

  public String key() {
    return key;
  }

  /** Returns the value, decoded as UTF-8. */
  public String value() {
    return new String(value, UTF_8);
  }

  public byte[] bytes() {
    return value.clone();
  }

  /** Returns the revision of the last write, for {@link Keys#replace}. */
  public long modRevision() {
    return modRevision;
  }
}
