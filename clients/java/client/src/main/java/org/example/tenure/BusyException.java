package org.example.tenure;

/** A lock or term was not granted within the wait limit. */
public final class BusyException extends TenureException {
  private static final long serialVersionUID = 1;

  public BusyException(String message) {
    super(message);
  }
}
