// Candidates that are refused, and leaders whose work fails.

package tenure_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func recordResignations() (<-chan *wire.ElectionResignRequest, tenure.Option) {
	requests := make(chan *wire.ElectionResignRequest, 100)
	return requests, intercept("/Resign", func(call exchange) error {
		requests <- call.in.(*wire.ElectionResignRequest)
		return call.pass()
	})
}

func TestRunOutlastsARefusedLoginAndAMissingPermission(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	server.cli("user", "add", "root:example", "--role", "root")
	server.cli("auth", "enable")
	lines := make(logLines, 100)
	db := connect(t, server.endpoint, tenure.User("app", "example"), tenure.Logger(slog.New(slog.NewTextHandler(lines, nil))))
	election := db.Election("e")

	terms := make(chan *tenure.Term, 1)
	background(func() error { return election.Run(t.Context(), tenure.Candidate{}, untilCancelled(terms)) })
	expectRefusal := func(reason string) {
		eventually(t, "the refusal is logged", func() bool { return strings.Contains(next(t, lines), reason) })
		mentions(t, election.Lead(t.Context(), tenure.Candidate{}, nothing), reason)
		mentions(t, election.WithWait(time.Hour).Run(t.Context(), tenure.Candidate{}, nothing), reason)
	}

	expectRefusal("authentication failed")
	server.cli("--user=root:example", "user", "add", "app:example")
	expectRefusal("permission")
	server.cli("--user=root:example", "grant", "app", "election", "e")
	next(t, terms)
}

func TestRefusedRunLogsEachReasonOnceAndEndsWithItsClient(t *testing.T) {
	stands := make(chan time.Time, 100)
	lines := make(logLines, 100)
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.Logger(slog.New(slog.NewTextHandler(lines, nil))),
		intercept("/Stand", func(exchange) error {
			stands <- time.Now()
			return status.Error(codes.PermissionDenied, "refused by the test")
		}))
	running := background(func() error { return db.Election("e").Run(t.Context(), tenure.Candidate{}, nothing) })

	first := next(t, stands)
	next(t, stands)
	equal(t, next(t, stands).Sub(first) >= 3*time.Second, true)

	must(t, db.Close())
	is(t, next(t, running), tenure.ErrClosed)
	equal(t, len(lines), 1)
}

func TestTermIsRecordedAsFailedUnlessItsWorkWasAskedToStop(t *testing.T) {
	errSecret := errors.New("secret")
	for ending, hasFailed := range map[string]bool{"return": false, "error": true, "panic": true, "cancel": false, "close": false} {
		t.Run(ending, func(t *testing.T) {
			resignations, record := recordResignations()
			db := connect(t, cluster(t), record)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			defer func() {
				equal(t, recover() == errSecret, ending == "panic")
				resignation := next(t, resignations)
				equal(t, resignation.GetFailed(), hasFailed)
				equal(t, strings.Contains(resignation.GetNote(), "secret"), false)
			}()

			err := db.Election(t.Name()).Lead(ctx, tenure.Candidate{}, func(context.Context, *tenure.Term) error {
				switch ending {
				case "return":
					return nil
				case "panic":
					panic(errSecret)
				case "cancel":
					cancel()
				case "close":
					must(t, db.Close())
				}
				return errSecret
			})
			equal(t, err == errSecret, ending != "return")
		})
	}
}

func TestRunPausesAfterAFailedTerm(t *testing.T) {
	resignations, record := recordResignations()
	election := connect(t, cluster(t), record).Election(t.Name())

	var starts []time.Time
	err := election.Run(t.Context(), tenure.Candidate{}, func(context.Context, *tenure.Term) error {
		if starts = append(starts, time.Now()); len(starts) == 1 {
			return &tenure.LostError{Reason: "an inner lock was broken"}
		}
		return errCut
	})

	is(t, err, errCut)
	equal(t, next(t, resignations).GetFailed(), true)
	equal(t, starts[1].Sub(starts[0]) >= time.Second, true)
}

func TestRunContinuesIfAWriteRevealsTheLossBeforeAReport(t *testing.T) {
	server := start(t)
	election := connect(t, server.endpoint, tenure.UnaryCalls(), silentStreams).Election("e")

	var wasDeposed atomic.Bool
	err := election.Run(t.Context(), tenure.Candidate{}, func(ctx context.Context, term *tenure.Term) error {
		if wasDeposed.Swap(true) {
			return errCut
		}
		server.post("/v1/elections/depose", `{"name":"e","token":"%d","skip_delay":true}`, term.Token())
		return term.Proclaim(ctx, "late")
	})
	is(t, err, errCut)
}
