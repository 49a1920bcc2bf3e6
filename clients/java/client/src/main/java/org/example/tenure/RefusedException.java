package org.example.tenure;

/** The cluster refused a call, and repeating it would not help. */
public class RefusedException extends TenureException {
  private static final long serialVersionUID = 1;

  private final String reason;

  /** A permission is missing, or a login was refused although an earlier one has succeeded. */
  final boolean isDenial;

  /** The gRPC code, which is UNAUTHENTICATED for every refused login, or 0 if there is none. */
  final long code;

  public RefusedException(String message, String reason) {
    this(message, reason, false, 0);
  }

  RefusedException(String message, String reason, boolean isDenial, long code) {
    super(message);
    this.code = code;
    this.isDenial = isDenial;
    this.reason = reason;
  }

  /** Returns the server's reason, such as {@code QUOTA}, or an empty string. */
  public String reason() {
    return reason;
  }

  boolean isUnauthorized() {
    return isDenial || code == Fault.UNAUTHENTICATED;
  }

  /** Returns whether the cause lies in the cluster, where it may pass without this client. */
  boolean concernsAllClients() {
    return reason.equals("QUOTA")
        || reason.equals("QUEUE_FULL")
        || reason.equals(SplitCheck.TWO_CLUSTERS);
  }
}
