package org.example.tenure;

/** The library's logger. */
final class Log {
  private static final System.Logger LOGGER = System.getLogger("org.example.tenure");

  private Log() {}

  static void warning(String message) {
    LOGGER.log(System.Logger.Level.WARNING, message);
    // The JDK removes its log handlers in a shutdown hook, while other hooks still close clients.
    if (isExiting() && LOGGER.isLoggable(System.Logger.Level.WARNING)) {
      System.err.println("tenure: " + message);
    }
  }

  static void error(String message, Throwable cause) {
    LOGGER.log(System.Logger.Level.ERROR, message, cause);
  }

  static void debug(String message) {
    LOGGER.log(System.Logger.Level.DEBUG, message);
  }

  private static boolean isExiting() {
    try {
      Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
      return false;
    } catch (IllegalStateException e) {
      return true;
    }
  }
}
