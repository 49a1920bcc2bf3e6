package org.example.tenure;

/** A grant or its session has ended, so another holder may be running. */
public final class LostException extends TenureException {
  private static final long serialVersionUID = 1;

  public LostException(String message) {
    super(message);
  }
}
