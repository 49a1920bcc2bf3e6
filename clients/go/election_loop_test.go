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

	"google.golang.org/grpc"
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

func recordLog() (logLines, tenure.Option) {
	lines := make(logLines, 1000)
	return lines, tenure.Logger(slog.New(slog.NewTextHandler(lines, nil)))
}

// awaitLine skips lines until one contains both texts.
func awaitLine(t *testing.T, lines logLines, event, reason string) {
	t.Helper()
	eventually(t, "the log has "+event+" and "+reason, func() bool {
		line := next(t, lines)
		return strings.Contains(line, event) && strings.Contains(line, reason)
	})
}

// runInBackground stands in the election e for as long as Run does.
func runInBackground(t *testing.T, db *tenure.Client) (<-chan *tenure.Term, <-chan error) {
	terms := make(chan *tenure.Term, 10)
	return terms, background(func() error { return db.Election("e").Run(t.Context(), tenure.Candidate{}, untilCancelled(terms)) })
}

func (s *server) enableAuthentication() {
	s.cli("user", "add", "root:example", "--role", "root")
	s.cli("auth", "enable")
}

func TestRunEndsAtARefusedLoginIfNoneHasSucceeded(t *testing.T) {
	for reason, credentials := range map[string]tenure.Option{
		"authentication failed": tenure.User("root", "mistyped"),
		"user name is empty":    tenure.Dialing(),
	} {
		t.Run(reason, func(t *testing.T) {
			server := start(t, "--bcrypt-cost=4")
			terms, earlier := runInBackground(t, connect(t, server.endpoint, credentials, tenure.TTL(3*time.Second)))
			next(t, terms)

			server.enableAuthentication()
			mentions(t, next(t, earlier), reason)

			lines, logger := recordLog()
			_, later := runInBackground(t, connect(t, server.endpoint, credentials, logger))
			mentions(t, next(t, later), reason)
			awaitLine(t, lines, "no longer standing", reason)
		})
	}
}

func TestRunOutlastsAMissingPermissionAndAChangedPassword(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	server.cli("user", "add", "app:example")
	server.enableAuthentication()
	lines, logger := recordLog()
	db := connect(t, server.endpoint, tenure.User("app", "example"), tenure.TTL(3*time.Second), logger)
	terms, _ := runInBackground(t, db)

	expectRefusal := func(reason string) {
		awaitLine(t, lines, "standing again", reason)
		once := tenure.Candidate{ID: "once"}
		mentions(t, db.Election("e").Lead(t.Context(), once, nothing), reason)
		mentions(t, db.Election("e").WithWait(time.Hour).Run(t.Context(), once, nothing), reason)
	}

	expectRefusal("permission")
	server.cli("--user=root:example", "grant", "app", "election", "e")
	next(t, terms)

	server.cli("--user=root:example", "user", "password", "app", "--new-password=changed")
	expectRefusal("authentication failed")
	server.cli("--user=root:example", "user", "password", "app", "--new-password=example")
	next(t, terms)
}

func TestRunOutlastsRefusedPerRPCCredentialsOnlyIfTheyHaveWorked(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	server.enableAuthentication()
	credentials := &changingToken{}
	lines, logger := recordLog()
	db := connect(t, server.endpoint, tenure.Dialing(grpc.WithPerRPCCredentials(credentials)), tenure.UnaryCalls(),
		tenure.TTL(3*time.Second), logger)

	credentials.token.Store(new("expired"))
	_, refused := runInBackground(t, db)
	mentions(t, next(t, refused), "invalid auth token")

	valid := server.rootToken()
	credentials.token.Store(&valid)
	terms, _ := runInBackground(t, db)
	next(t, terms)

	credentials.token.Store(new("expired"))
	awaitLine(t, lines, "standing again", "invalid auth token")
	credentials.token.Store(&valid)
	next(t, terms)
}

func TestRunLogsAnyErrorThatFollowsALossOrARequestToStop(t *testing.T) {
	errKilled := errors.New("signal: killed")
	for event, result := range map[string]error{
		"loss": errCut, "handover": errCut, "cancel": context.Canceled, "close": tenure.ErrClosed,
	} {
		t.Run(event, func(t *testing.T) {
			server := start(t)
			lines, logger := recordLog()
			db := connect(t, server.endpoint, logger)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			terms := make(chan *tenure.Term, 1)
			running := background(func() error {
				return db.Election("e").Run(ctx, tenure.Candidate{}, func(ctx context.Context, term *tenure.Term) error {
					if term.Epoch() > 1 {
						return errCut
					}
					terms <- term
					select {
					case <-ctx.Done():
					case <-term.Handover():
					}
					return errKilled
				})
			})

			switch term := next(t, terms); event {
			case "loss":
				server.post("/v1/elections/depose", `{"name":"e","token":"%d","skip_delay":true}`, term.Token())
			case "handover":
				server.transfer(nothing)
			case "cancel":
				cancel()
			case "close":
				must(t, db.Close())
			}

			is(t, next(t, running), result)
			awaitLine(t, lines, "stopped with an error", errKilled.Error())
		})
	}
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
