package org.example.tenure;

/** The cluster did not serve a call, which certainly had no effect. */
public class UnavailableException extends TenureException {
  private static final long serialVersionUID = 1;

  public UnavailableException(String message) {
    super(message);
  }
}
