package org.example.tenure;

/** The endpoints belong to another cluster than before, for example after a restore. */
public final class ClusterChangedException extends OutcomeUnknownException {
  private static final long serialVersionUID = 1;

  public ClusterChangedException(String message) {
    super(message);
  }
}
