package org.example.tenure;

import static org.example.tenure.Fixtures.unique;

import java.util.List;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Timeout;

/** A test with a client of the shared cluster, and a name that no other test uses. */
@Timeout(120)
abstract class ClientTestBase {
  final Fixtures fixtures = new Fixtures();
  final Tenure db = fixtures.client();
  final String name = unique();

  @AfterEach
  void closeFixtures() throws Exception {
    fixtures.close();
  }

  Json post(String path, Json request) {
    return Fixtures.post(db, path, request);
  }

  /** Returns the notes of the terms that are recorded as failed. */
  List<String> failedTerms() {
    return post("/v1/elections/history", Json.of("name", name)).list("terms").stream()
        .filter(term -> term.flag("failed"))
        .map(term -> term.text("note"))
        .toList();
  }

  long count(String field) {
    return post("/v1/locks/inspect", Json.of("name", name)).object("lock").number(field);
  }
}
