package org.example.tenure;

/** The cluster refused a call, and repeating it would not help. */
public class RefusedException extends TenureException {
  private static final long serialVersionUID = 1;

  private final String reason;

  RefusedException(String message, String reason) {
    super(message);
    this.reason = reason;
  }

  /** Returns the server's reason, such as {@code QUOTA}, or an empty string. */
  public String reason() {
    return reason;
  }
}
