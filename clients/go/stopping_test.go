// Requests to stop a leader, and their report to the cluster.

package tenure_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

// transfer asks the leader of the election e to hand over to a new candidate, which then runs lead.
func (s *server) transfer(lead func(context.Context, *tenure.Term) error) {
	// The transfer waits for a renewal of its target.
	other := connect(s.t, s.endpoint, tenure.TTL(15*time.Second)).Election("e")
	background(func() error { return other.Lead(s.t.Context(), tenure.Candidate{ID: "other"}, lead) })
	eventually(s.t, "the successor waits", func() bool {
		waiting, err := other.Candidates(s.t.Context())
		return err == nil && len(waiting) == 1
	})
	s.post("/v1/elections/transfer", `{"name":"e","transfer_id":"t","to_candidate_id":"other"}`)
}

// recordStopping returns the token of each report that a server has accepted.
func recordStopping() (<-chan int64, tenure.Option) {
	tokens := make(chan int64, 100)
	return tokens, intercept("/UpdateCandidate", func(call exchange) error {
		err := call.pass()
		if err == nil {
			tokens <- call.in.(*wire.UpdateCandidateRequest).GetStoppingToken()
		}
		return err
	})
}

func TestHandoverStopsALeaderThatDoesNotListen(t *testing.T) {
	server := start(t)
	reports, reporting := recordStopping()
	db := connect(t, server.endpoint, reporting)
	lock := acquire(t, db.Lock("job"))

	must(t, db.Election("e").Lead(t.Context(), tenure.Candidate{}, func(ctx context.Context, term *tenure.Term) error {
		lost := term.Lost()
		server.transfer(nothing)
		next(t, ctx.Done())
		next(t, lost)
		_, isLoss := errors.AsType[*tenure.LostError](context.Cause(ctx))
		equal(t, isLoss, true)
		mentions(t, term.Check(), "handover to other")

		equal(t, next(t, reports), term.Token())
		equal(t, next(t, term.Handover()), "other")
		equal(t, term.Remaining() > 0, true)
		_, err := term.KV().Put(t.Context(), "key", "")
		return errors.Join(err, lock.Check())
	}))
	equal(t, len(reports), 0)
}

func TestRunStandsAgainAfterAHandoverHasStoppedItsLeader(t *testing.T) {
	server := start(t)
	resignations, recording := recordResignations()
	db := connect(t, server.endpoint, recording)

	terms := make(chan *tenure.Term, 2)
	background(func() error {
		return db.Election("e").Run(t.Context(), tenure.Candidate{}, func(ctx context.Context, term *tenure.Term) error {
			terms <- term
			<-ctx.Done()
			return ctx.Err()
		})
	})
	next(t, terms)
	server.transfer(nothing)

	equal(t, next(t, resignations).GetFailed(), false)
	equal(t, next(t, terms).Epoch(), 3)
}

func TestHandoverOnlyTellsALeaderThatListens(t *testing.T) {
	server := start(t)
	reports, reporting := recordStopping()
	db := connect(t, server.endpoint, reporting)

	must(t, db.Election("e").Lead(t.Context(), tenure.Candidate{}, func(ctx context.Context, term *tenure.Term) error {
		handover := term.Handover()
		server.transfer(nothing)
		equal(t, next(t, handover), "other")
		equal(t, next(t, reports), term.Token())
		return errors.Join(ctx.Err(), term.Check())
	}))
}

func TestRequestToStopIsReportedThroughAnOutage(t *testing.T) {
	for _, cause := range []string{"cancel", "close", "shutdown"} {
		t.Run(cause, func(t *testing.T) {
			var began atomic.Pointer[time.Time]
			outage := intercept("/UpdateCandidate", func(call exchange) error {
				began.CompareAndSwap(nil, new(time.Now()))
				if time.Since(*began.Load()) < 1200*time.Millisecond {
					return errCut
				}
				return call.pass()
			})
			reports, reporting := recordStopping()
			db := connect(t, tenuretest.New(t).Endpoint(), tenure.Timeout(time.Second), outage, reporting)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			var token, reported int64
			_ = db.Election("e").Lead(ctx, tenure.Candidate{}, func(_ context.Context, term *tenure.Term) error {
				switch cause {
				case "cancel":
					cancel()
				case "close":
					must(t, db.Close())
				case "shutdown":
					must(t, db.Shutdown(t.Context()))
				}
				token, reported = term.Token(), next(t, reports)
				return nil
			})
			equal(t, token > 0 && reported == token, true)
		})
	}
}

func TestHangingReportNeitherDelaysTheResignationNorIsLogged(t *testing.T) {
	sent, ended := make(chan bool, 100), make(chan bool, 100)
	lines, logger := recordLog()
	db := connect(t, tenuretest.New(t).Endpoint(), logger, tenure.Timeout(time.Hour), intercept("/UpdateCandidate", func(call exchange) error {
		sent <- true
		<-call.ctx.Done()
		ended <- true
		return errCut
	}))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	must(t, next(t, background(func() error {
		return db.Election("e").Lead(ctx, tenure.Candidate{}, func(context.Context, *tenure.Term) error {
			cancel()
			select {
			case <-sent:
			case <-t.Context().Done():
			}
			return nil
		})
	})))
	next(t, ended)
	must(t, db.Close())
	for len(lines) > 0 {
		equal(t, strings.Contains(<-lines, "stopping"), false)
	}
}
