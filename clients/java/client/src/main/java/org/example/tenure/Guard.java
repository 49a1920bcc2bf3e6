package org.example.tenure;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.net.URLDecoder;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The text form of guards: {@code KEY=TOKEN} with a percent-encoded key, joined by commas. */
final class Guard {
  private static final int GUARDS_MAX = 64;
  private static final int BYTES_MAX = 8 << 10;

  /** A token of 0 is refused, as its condition would hold once the grant has ended. */
  private static final Pattern FORM = Pattern.compile("([A-Za-z0-9._~/%-]+)=\\+?0*([1-9][0-9]*)");

  private Guard() {}

  /** Returns the comparisons that hold while the grants last. */
  static List<Json> parse(String text) {
    String[] parts = Arguments.text("a guard", text, 1, BYTES_MAX).split(",", -1);
    Arguments.range("the number of guards", parts.length, 1, GUARDS_MAX);
    return Arrays.stream(parts).map(Guard::comparison).toList();
  }

  private static Json comparison(String text) {
    Matcher parts = FORM.matcher(text.strip());
    try {
      Arguments.require(parts.matches() && !text.contains("%-"), "expected KEY=TOKEN");
      byte[] key = URLDecoder.decode(parts.group(1), ISO_8859_1).getBytes(ISO_8859_1);
      return Json.of("key", key)
          .with("target", "CREATE")
          .with("create_revision", Long.parseLong(parts.group(2)));
    } catch (IllegalArgumentException e) {
      throw new IllegalArgumentException(
          "invalid guard \"" + text + "\"; pass the grant's guard unchanged", e);
    }
  }
}
