package org.example.tenure;

import java.nio.ByteBuffer;
import java.security.PublicKey;
import java.util.Arrays;

/** Converts private keys in PKCS #1 and SEC 1 to PKCS #8, the only form that the JDK reads. */
final class Pkcs8 {
  private static final byte[] VERSION = {0x02, 0x01, 0x00};
  private static final byte SEQUENCE = 0x30;
  private static final byte OCTET_STRING = 0x04;

  /** Starts a length of two bytes, which suffices for any key. */
  private static final byte LONG_LENGTH = (byte) 0x82;

  private Pkcs8() {}

  /** Returns the key together with the algorithm and the curve of its public key. */
  static byte[] wrap(byte[] key, PublicKey publicKey) {
    // A public key is a sequence that starts with the algorithm, which has fewer than 128 bytes.
    byte[] info = publicKey.getEncoded();
    int start = info[1] < 0 ? 2 + (info[1] & 0x7f) : 2;
    byte[] algorithm = Arrays.copyOfRange(info, start, start + 2 + info[start + 1]);

    return element(SEQUENCE, VERSION, algorithm, element(OCTET_STRING, key));
  }

  private static byte[] element(byte tag, byte[]... parts) {
    int length = Arrays.stream(parts).mapToInt(part -> part.length).sum();
    ByteBuffer element = ByteBuffer.allocate(4 + length).put(tag);
    if (length > 0xff) {
      element.put(LONG_LENGTH).putShort((short) length);
    } else if (length > 0x7f) {
      element.put((byte) (LONG_LENGTH - 1)).put((byte) length);
    } else {
      element.put((byte) length);
    }

    Arrays.stream(parts).forEach(element::put);
    return Arrays.copyOf(element.array(), element.position());
  }
}
