package org.example.tenure;

/** The base of this library's exceptions. */
public class TenureException extends RuntimeException {
  private static final long serialVersionUID = 1;

  public TenureException(String message) {
    super(message);
  }
}
