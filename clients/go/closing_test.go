// Closing a client under running functions. The holder test covers those that outlast the TTL.

package tenure_test

import (
	"context"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestJobFailsOnlyIfItHasSeenClose(t *testing.T) {
	type job struct {
		ctx        context.Context
		held       *tenure.Locked
		done, lost <-chan struct{}
	}
	looks := map[string]func(job){
		"nothing": func(job) {},
		"Done":    func(j job) { <-j.done },
		"Lost":    func(j job) { <-j.lost },
		"Err":     func(j job) { is(t, j.ctx.Err(), context.Canceled) },
		"Cause":   func(j job) { is(t, context.Cause(j.ctx), tenure.ErrClosed) },
		"Check":   func(j job) { is(t, j.held.Check(), tenure.ErrClosed) },
		"child": func(j job) {
			child, cancel := context.WithCancel(j.ctx)
			defer cancel()
			<-child.Done()
		},
	}

	endpoint := tenuretest.New(t).Endpoint()
	for name, look := range looks {
		db := connect(t, endpoint)
		_, _, err := db.Lock(name).DoOnce(t.Context(), hourly, func(ctx context.Context, held *tenure.Locked, _ tenure.Run) error {
			watched := job{ctx, held, ctx.Done(), held.Lost()}
			must(t, held.Check())
			must(t, db.Close())
			look(watched)
			return nil
		})

		state := lastRun(t, connect(t, endpoint).Lock(name)).State
		if name == "nothing" {
			must(t, err)
			equal(t, state, tenure.RunSucceeded)
		} else {
			is(t, err, tenure.ErrClosed)
			equal(t, state, tenure.RunFailed)
		}
	}
}

func TestJobFailsOnlyIfItHasSeenItsCancellation(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint())
	for name, want := range map[string]error{"seen": context.Canceled, "unseen": nil} {
		ctx, cancel := context.WithCancel(t.Context())
		_, _, err := db.Lock(name).DoOnce(ctx, hourly, func(ctx context.Context, _ *tenure.Locked, _ tenure.Run) error {
			cancel()
			if name == "seen" {
				<-ctx.Done()
			}
			return nil
		})

		is(t, err, want)
		equal(t, lastRun(t, db.Lock(name)).State == tenure.RunSucceeded, want == nil)
	}
}

func TestClosingClientServesItsFunctionsButStartsNothing(t *testing.T) {
	ctx, server := t.Context(), tenuretest.New(t)
	db, other := connect(t, server.Endpoint()), connect(t, server.Endpoint())
	lease, err := db.Lease(ctx, time.Hour)
	must(t, err)

	err = db.Lock("job").Do(ctx, func(_ context.Context, held *tenure.Locked) error {
		waiting := background(func() error { return db.Lock("job").Do(ctx, nothing) })
		awaitWaiters(t, other.Lock("job"), 1)
		must(t, db.Close())

		is(t, next(t, waiting), tenure.ErrClosed)
		awaitWaiters(t, other.Lock("job"), 0)
		is(t, db.Lock("new").Do(ctx, nothing), tenure.ErrClosed)
		_, err := held.KV().Put(ctx, "key", "", tenure.WithLease(lease.ID()))
		must(t, err)

		equal(t, held.Remaining() > 0, true)
		server.BreakLock("job", "stuck")
		equal(t, held.Remaining(), 0)
		return nil
	})

	mentions(t, err, "stuck")
	must(t, db.Close())
	pair, err := other.KV().Get(ctx, "key")
	must(t, err)
	equal(t, pair, nil)
}

func TestHolderKnowsWhenTheFakeOperatorReturns(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint())

	held := acquire(t, db.Lock("job"))
	server.RequestRelease("job", "please")
	equal(t, len(held.ReleaseRequested()), 1)
	server.BreakLock("job", "stuck")
	mentions(t, held.Check(), "stuck")

	err := db.Election("main").Lead(t.Context(), tenure.Candidate{}, func(ctx context.Context, _ *tenure.Term) error {
		server.Depose("main", "stuck")
		is(t, ctx.Err(), context.Canceled)
		return nil
	})
	mentions(t, err, "stuck")
}
