// Final ranks, for elections with a quorum.

package tenure_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

func startWithQuorum(t *testing.T) *server {
	server := start(t)
	server.post("/v1/elections/policy", `{"name":"e","set":{"replicas":{"ids":["steady","growing"]}}}`)
	return server
}

func TestGreatestFinalRankWinsEachVacancy(t *testing.T) {
	election := connect(t, startWithQuorum(t).endpoint).Election("e")
	leaders := make(chan string)
	stand := func(candidate tenure.Candidate) {
		go election.Run(t.Context(), candidate, func(ctx context.Context, _ *tenure.Term) error {
			select {
			case leaders <- candidate.ID:
			case <-ctx.Done():
			}
			return nil
		})
	}

	var position atomic.Int64
	stand(tenure.Candidate{ID: "steady", Priority: 1, LiveRank: returns(5)})
	stand(tenure.Candidate{
		ID:       "growing",
		LiveRank: func(context.Context) (int64, error) { return position.Load(), nil },
		FinalRank: func(_ context.Context, endedEpoch int64) (int64, error) {
			position.Store(10 * endedEpoch)
			return position.Load(), nil
		},
	})
	equal(t, next(t, leaders), "steady")
	equal(t, next(t, leaders), "growing")
}

func TestCandidateWithoutAnIDIsToldThatItNeedsOne(t *testing.T) {
	server := start(t)
	server.post("/v1/elections/policy", `{"name":"e","set":{"replicas":{"ids":["a","b","c"]}}}`)
	lines, logger := recordLog()
	final := func(context.Context, int64) (int64, error) { return 1, nil }
	election := connect(t, server.endpoint, logger).Election("e")
	go election.Run(t.Context(), tenure.Candidate{LiveRank: returns(1), FinalRank: final}, nothing)

	awaitLine(t, lines, "set the candidate's ID", "count twice for the quorum")
	awaitLine(t, lines, "cannot be elected", "not in the list of replicas")
}

func TestFinalRankIsRepeatedUntilConfirmedAndWithdrawnByAChange(t *testing.T) {
	updates := make(chan string, 100)
	var lastSeq int64
	db := connect(t, startWithQuorum(t).endpoint, intercept("/UpdateCandidate", func(call exchange) error {
		if in := call.in.(*wire.UpdateCandidateRequest); in.GetSeq() != lastSeq {
			lastSeq = in.GetSeq()
			updates <- fmt.Sprintf("%d, final: %v", in.GetRank(), in.EndedEpoch != nil)
		}
		return call.pass()
	}), interceptFirst("/UpdateCandidate", func(exchange) error { return exhausted("QUOTA") }))

	source := newRankSource(returns(7))
	var finalReadings atomic.Int64
	final := func(ctx context.Context, _ int64) (int64, error) {
		finalReadings.Add(1)
		return source.read(ctx)
	}
	go db.Election("e").Run(t.Context(), tenure.Candidate{ID: "growing", LiveRank: source.read, FinalRank: final}, nothing)

	equal(t, next(t, updates), "7, final: true")
	equal(t, next(t, updates), "7, final: true")
	source.awaitReadings(t, 1)
	equal(t, finalReadings.Load(), 1)

	source.set(returns(8))
	equal(t, next(t, updates), "8, final: false")
	equal(t, next(t, updates), "8, final: true")
	equal(t, finalReadings.Load(), 2)
}

func TestFailedFinalReadingIsIneligibleAndTakenAgain(t *testing.T) {
	election := connect(t, startWithQuorum(t).endpoint).Election("e")
	source := newRankSource(fails)
	final := func(ctx context.Context, _ int64) (int64, error) { return source.read(ctx) }
	elected := background(func() error {
		return election.Lead(t.Context(), tenure.Candidate{ID: "growing", LiveRank: returns(7), FinalRank: final}, nothing)
	})
	(&replica{election: election}).awaitRank(t, 7, false)

	source.set(returns(7))
	go election.Run(t.Context(), tenure.Candidate{ID: "steady", LiveRank: returns(1)}, nothing)
	must(t, next(t, elected))
}

func TestFinalRankNeedsLiveRank(t *testing.T) {
	candidate := tenure.Candidate{FinalRank: func(context.Context, int64) (int64, error) { return 1, nil }}
	mentions(t, connect(t, cluster(t)).Election("e").Run(t.Context(), candidate, nothing), "needs LiveRank")
}
