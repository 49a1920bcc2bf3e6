package org.example.tenure;

/**
 * A term and who leads in it.
 *
 * @param id the candidate's ID
 * @param value what the leader has published, such as its address
 * @param token the fencing token
 * @param epoch the number of the term: 1 for the election's first one
 */
public record Leader(String id, String value, long token, long epoch) {
  static Leader of(Json term) {
    String id = term.object("leader").text("id");
    return new Leader(id, term.text("value"), term.number("token"), term.number("epoch"));
  }
}
