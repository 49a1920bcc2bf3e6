package org.example.tenure;

/** TLS failed at every endpoint. */
public final class UntrustedException extends UnavailableException {
  private static final long serialVersionUID = 1;

  public UntrustedException(String message) {
    super(message);
  }
}
