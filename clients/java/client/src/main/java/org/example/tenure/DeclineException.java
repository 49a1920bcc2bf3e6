package org.example.tenure;

/** Thrown by a rank function that declines. Every reader of the election sees its message. */
public class DeclineException extends RuntimeException {
  private static final long serialVersionUID = 1;

  public DeclineException(String reason) {
    super(reason);
  }
}
