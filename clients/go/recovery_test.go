// Refusals that pass, removed records and slow links.

package tenure_test

import (
	"context"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func exhausted(reason string) error {
	refusal, _ := status.New(codes.ResourceExhausted, "no room").WithDetails(&errdetails.ErrorInfo{Reason: reason})
	return refusal.Err()
}

type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func TestRunOutlastsAFullQuotaOrQueue(t *testing.T) {
	for reason, method := range map[string]string{"QUOTA": "/Open", "QUEUE_FULL": "/Stand", "": "/Stand"} {
		lines := make(logLines, 100)
		db := connect(t, tenuretest.New(t).Endpoint(), tenure.Logger(slog.New(slog.NewTextHandler(lines, nil))),
			interceptFirst(method, func(exchange) error { return exhausted(reason) }))

		err := db.Election("e").Run(t.Context(), tenure.Candidate{}, func(context.Context, *tenure.Term) error { return errCut })
		if reason == "" {
			mentions(t, err, "no room")
			continue
		}
		is(t, err, errCut)
		equal(t, strings.Contains(next(t, lines), `WARN msg="tenure: standing again"`), true)
	}
}

func TestRunPausesBetweenBriefTerms(t *testing.T) {
	election := connect(t, tenuretest.New(t).Endpoint()).Election("e")
	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()

	terms := 0
	_ = election.Run(ctx, tenure.Candidate{}, func(context.Context, *tenure.Term) error {
		terms++
		return nil
	})
	equal(t, terms < 20, true)
}

func TestDrainSurvivesRegisteringAgain(t *testing.T) {
	var removed atomic.Bool
	var registrations, restores atomic.Int32
	health, restored := make(chan wire.Health, 10), make(chan error, 10)
	db := connect(t, cluster(t), intercept("", func(call exchange) error {
		err := call.pass()
		switch in := call.in.(type) {
		case *wire.HeartbeatRequest:
			if err == nil && removed.Load() {
				call.out.(*wire.HeartbeatResponse).Results[0].Outcome = wire.HeartbeatResult_NOT_REGISTERED
			}
		case *wire.RegisterRequest:
			if registrations.Add(1) == 2 {
				return exhausted("QUOTA")
			}
			if removed.Swap(false) {
				health <- in.GetHealth()
			}
		case *wire.SetInstanceRequest:
			if in.GetForce() && in.GetDrain() != nil {
				if restores.Add(1) == 1 {
					return exhausted("QUOTA")
				}
				restored <- err
			}
		}
		return err
	}))
	me, err := db.Register(t.Context(), tenure.Instance{Service: t.Name(), Port: 80})
	must(t, err)
	remove := func() {
		removed.Store(true)
		me.SetHealth(tenure.Passing, "")
	}

	must(t, me.Drain(t.Context(), 0))
	remove()
	equal(t, next(t, health), wire.Health_HEALTH_STARTING)
	must(t, next(t, restored))

	must(t, me.Undrain(t.Context()))
	remove()
	equal(t, next(t, health), wire.Health_HEALTH_PASSING)
}

func TestHeartbeatsAdaptToASlowLink(t *testing.T) {
	answered := make(chan bool, 100)
	db := connect(t, start(t).endpoint, intercept("Registry/Beat", func(call exchange) error {
		time.Sleep(1200 * time.Millisecond)
		err := call.pass()
		answered <- err == nil
		return err
	}))
	_, err := db.Register(t.Context(), tenure.Instance{Service: "web", Port: 80, TTL: 6 * time.Second})
	must(t, err)

	// Each heartbeat that times out replaces the connection, which renewals use too.
	for inRow, sent := 0, 0; inRow < 2; sent++ {
		equal(t, sent < 10, true)
		if inRow++; !next(t, answered) {
			inRow = 0
		}
	}
}

func TestLossReasonIncludesLastRenewalError(t *testing.T) {
	var cut atomic.Bool
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.TTL(3*time.Second), intercept("/Beat", func(exchange) error {
		if cut.Swap(true) {
			return errCut
		}
		return status.Error(codes.InvalidArgument, "authentication failed")
	}))
	held := acquire(t, db.Lock("job"))

	eventually(t, "the lock is lost", func() bool { return held.Check() != nil })
	mentions(t, held.Check(), "no renewal was confirmed in time: authentication failed")
}
