package org.example.tenure;

/** The library's logger. */
final class Log {
  private static final System.Logger LOGGER = System.getLogger("org.example.tenure");

  private Log() {}

  static void warning(String message) {
    LOGGER.log(System.Logger.Level.WARNING, message);
  }

  static void debug(String message) {
    LOGGER.log(System.Logger.Level.DEBUG, message);
  }
}
