// Closing a client under running functions. The holder test covers those that outlast the TTL.

package tenure_test

import (
	"context"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestJobThatWasAskedToStopHasFailedAlthoughItNeverLooked(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	for name, want := range map[string]error{"close": tenure.ErrClosed, "cancel": context.Canceled} {
		db := connect(t, endpoint)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()

		_, _, err := db.Lock(name).DoOnce(ctx, hourly, func(context.Context, *tenure.Locked, tenure.Run) error {
			if name == "close" {
				return db.Close()
			}
			cancel()
			return nil
		})

		is(t, err, want)
		equal(t, lastRun(t, connect(t, endpoint).Lock(name)).State, tenure.RunFailed)
	}
}

func TestCloseLeavesAHandleToExpireUnlessItIsReleasedInTime(t *testing.T) {
	server := tenuretest.New(t)
	lines, logger := recordLog()
	db, other := connect(t, server.Endpoint(), logger), connect(t, server.Endpoint())
	kept, released := acquire(t, db.Lock("kept")), acquire(t, db.Lock("released"))

	var closing <-chan error
	err := db.Lock("function").Do(t.Context(), func(context.Context, *tenure.Locked) error {
		closing = background(db.Close)
		next(t, released.Lost())
		must(t, released.Release())
		acquire(t, other.Lock("released", tenure.Wait(0)))
		return nil
	})
	is(t, err, tenure.ErrClosed)
	must(t, next(t, closing))

	is(t, kept.Check(), tenure.ErrClosed)
	awaitLine(t, lines, "left to expire", "name=kept")
	is(t, other.Lock("kept", tenure.Wait(0)).Do(t.Context(), nothing), tenure.ErrBusy)
	server.Advance(time.Hour)
	acquire(t, other.Lock("kept", tenure.Wait(0)))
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
