package org.example.tenure;

/** A guarded call had no effect, because its grant has ended. */
public final class StaleException extends RefusedException {
  private static final long serialVersionUID = 1;

  public StaleException(String message) {
    super(message, "STALE_TOKEN");
  }
}
