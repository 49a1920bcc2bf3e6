package org.example.tenure;

import static org.example.tenure.Fixtures.eventually;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.util.List;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;

/** The reports of candidates in an election with a quorum of two. */
final class FinalRankTest extends ClientTestBase {
  private final AtomicLong position = new AtomicLong(1);
  private final AtomicInteger readings = new AtomicInteger();
  private final List<Long> epochs = new CopyOnWriteArrayList<>();
  private final Election unnamed = db.election(name).finalRank(this::readFinal).rank(this::read);
  private final Election replica = unnamed.id("a");

  @BeforeEach
  void setQuorum() {
    Json replicas = Json.of("ids", List.of("a", "b", "c"));
    post("/v1/elections/policy", Json.of("name", name).with("set", Json.of("replicas", replicas)));
  }

  @Test
  void greatestFinalRankWinsEachVacancy() {
    LeaderLatch first = start(db.election(name).id("b").rank(() -> OptionalLong.of(9)));
    LeaderLatch second =
        start(
            replica.finalRank(epoch -> {
              position.set(epoch == 0 ? 1 : 7);
              return readFinal(epoch);
            }));
    eventually(first::isLeader);

    start(db.election(name).id("c").priority(1).rank(() -> OptionalLong.of(5)));
    first.close();
    eventually(second::isLeader);
    assertEquals(List.of(0L, 1L), epochs);
  }

  @Test
  void finalReadingIsRepeatedOnlyAfterAChange() {
    start(replica);
    awaitReport(1);
    int target = readings.get() + 2;
    eventually(() -> readings.get() >= target);
    assertEquals(List.of(0L), epochs);

    position.set(2);
    awaitReport(2);
    assertEquals(List.of(0L, 0L), epochs);
  }

  @Test
  void failingFinalReadingIsIneligibleUntilItSucceeds() {
    start(
        replica.finalRank(epoch -> {
          if (position.get() == 1) {
            throw new IOException("still following");
          }
          return readFinal(epoch);
        }));
    eventually(() -> candidate().flag("ineligible"));
    assertFalse(candidate().has("report"));

    position.set(2);
    awaitReport(2);
  }

  @Test
  void finalReadingNeitherUsesNorOverlapsAnEarlierCall() throws Exception {
    Session session = fixtures.own(db.lock(name).acquire()).acquisition.session;
    var earlier = new CompletableFuture<OptionalLong>();
    var function = new RankFunction(name, earlier::get);
    assertTrue(function.read(session, Limit.after(0)).isEmpty());

    assertTrue(function.readFinal(this::readFinal, 3, session, Limit.after(0.1)).isEmpty());
    assertEquals(List.of(), epochs);

    earlier.complete(OptionalLong.of(9000));
    assertEquals(
        OptionalLong.of(1), function.readFinal(this::readFinal, 3, session, Limit.after(60)));
  }

  @Test
  void slowFunctionGetsNoWarningAboutTheSettlingPeriod() {
    List<String> warnings = fixtures.warningsAbout("tenure policy election " + name);
    post("/v1/elections/policy", Json.of("name", name).with("set", Json.of("settle_s", 1)));

    start(
        replica.rank(() -> {
          Thread.sleep(600);
          return read();
        }));
    eventually(() -> readings.get() >= 3);
    assertEquals(List.of(), warnings);
  }

  @Test
  void candidateWithoutAnIdIsToldThatItNeedsOne() {
    List<String> warnings = fixtures.warningsAbout(name);

    start(unnamed);
    eventually(() -> warnings.toString().contains("not in the list of replicas"));
    assertTrue(warnings.get(0).contains("count twice for the quorum"));
  }

  @Test
  void finalRankNeedsARankFunction() {
    var error = assertThrows(IllegalArgumentException.class, () -> replica.rank(1).lead(""));
    assertTrue(error.getMessage().contains("needs a rank function"));
  }

  private OptionalLong read() {
    readings.incrementAndGet();
    return OptionalLong.of(position.get());
  }

  private OptionalLong readFinal(long endedEpoch) {
    epochs.add(endedEpoch);
    return OptionalLong.of(position.get());
  }

  private LeaderLatch start(Election election) {
    LeaderLatch latch = fixtures.own(election.latch(""));
    latch.start();
    return latch;
  }

  private Json candidate() {
    return post("/v1/elections/leader", Json.of("name", name).with("detail", true))
        .first("candidates");
  }

  private void awaitReport(long rank) {
    eventually(() -> {
      Json candidate = candidate();
      return candidate.has("report") && candidate.number("rank") == rank;
    });
  }
}
