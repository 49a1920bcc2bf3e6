package org.example.tenure;

/** What an acquisition asks for. The request lacks the fields that name session and acquisition. */
record Claim(String name, Mode mode, Json request) {
  enum Mode {
    EXCLUSIVE,
    SHARED,
    PERMITS,
    TERM
  }

  boolean isTerm() {
    return mode == Mode.TERM;
  }

  String subject() {
    return (isTerm() ? "election " : "lock ") + name;
  }

  String candidacy() {
    return name.length() + " " + name + request.text("candidate_id");
  }

  /** Returns whether the two can never be granted together. */
  boolean excludes(Claim other) {
    boolean canShare = mode == other.mode && (mode == Mode.SHARED || mode == Mode.PERMITS);
    return !canShare && subject().equals(other.subject());
  }
}
