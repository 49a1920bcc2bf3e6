package org.example.tenure;

/** A call failed, but may have been executed. */
public class OutcomeUnknownException extends TenureException {
  private static final long serialVersionUID = 1;

  public OutcomeUnknownException(String message) {
    super(message);
  }
}
