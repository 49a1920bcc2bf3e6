package org.example.tenure;

/** The subject and request of an acquisition, without its session and acquisition IDs. */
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
