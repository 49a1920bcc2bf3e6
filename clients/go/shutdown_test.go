// Shutdown with a grace period. The holder test has the outcomes that all libraries share.

package tenure_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

// beginShutdown returns once a shutdown has begun, with the function that ends its grace period.
func beginShutdown(t *testing.T, db *tenure.Client) (endGrace func(), result <-chan error) {
	t.Helper()
	grace, endGrace := context.WithCancel(t.Context())
	result = background(func() error { return db.Shutdown(grace) })

	eventually(t, "the shutdown has begun", func() bool {
		outside := background(func() error { _, err := db.Session(t.Context()); return err })
		return errors.Is(next(t, outside), tenure.ErrClosed)
	})
	return endGrace, result
}

func resolve(t *testing.T, db *tenure.Client, service string) *tenure.Resolver {
	t.Helper()
	instances, err := db.Resolve(t.Context(), service)
	must(t, err)
	return instances
}

func awaitInstances(t *testing.T, instances *tenure.Resolver, count int) {
	t.Helper()
	eventually(t, "the service has its instances", func() bool { return len(instances.All()) == count })
}

func TestShutdownLeavesAJobAllThatItNeeds(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	db, other := connect(t, endpoint), connect(t, endpoint)
	busy := acquire(t, other.Lock("busy"))

	var shutdown <-chan error
	_, _, err := db.Lock("job").DoOnce(t.Context(), hourly, func(ctx context.Context, held *tenure.Locked, _ tenure.Run) error {
		waiting := background(func() error { return db.Lock("busy").Do(ctx, nothing) })
		awaitWaiters(t, other.Lock("busy"), 1)
		_, shutdown = beginShutdown(t, db)

		must(t, busy.Release())
		must(t, next(t, waiting))
		must(t, db.Lock("inner").Do(t.Context(), nothing))
		must(t, acquire(t, db.Lock("handle")).Release())
		_, err := held.KV().PutFor(ctx, "key", "", time.Minute)
		must(t, err)

		instances := resolve(t, db, "web")
		_, err = other.Register(ctx, tenure.Instance{Service: "web"})
		must(t, err)
		awaitInstances(t, instances, 1)
		return errors.Join(held.Check(), ctx.Err())
	})

	must(t, err)
	must(t, next(t, shutdown))
	equal(t, lastRun(t, other.Lock("job")).State, tenure.RunSucceeded)
}

func TestShutdownFailsAJobThatOutlastsTheGracePeriod(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	other := connect(t, endpoint)

	for name, result := range map[string]error{"nil": nil, "error": errors.New("own error")} {
		db := connect(t, endpoint, tenure.Timeout(time.Second))
		_, _, err := db.Lock(name).DoOnce(t.Context(), hourly, func(_ context.Context, held *tenure.Locked, _ tenure.Run) error {
			endGrace, shutdown := beginShutdown(t, db)
			endGrace()
			mentions(t, next(t, shutdown), "still runs")

			is(t, db.Lock("inner").Do(t.Context(), nothing), tenure.ErrClosed)
			is(t, other.Lock(name, tenure.Wait(0)).Do(t.Context(), nothing), tenure.ErrBusy)
			_, err := held.KV().Put(t.Context(), "key", "")
			must(t, err)
			return result
		})

		is(t, err, tenure.ErrClosed)
		equal(t, result == nil || errors.Is(err, result), true)
		equal(t, lastRun(t, other.Lock(name)).State, tenure.RunFailed)
	}
}

func TestShutdownStartsNothingNew(t *testing.T) {
	ctx, endpoint := t.Context(), tenuretest.New(t).Endpoint()
	db, other := connect(t, endpoint), connect(t, endpoint)
	held := acquire(t, db.Lock("job"))
	waiting := background(func() error { return db.Lock("job").Do(ctx, nothing) })
	awaitWaiters(t, other.Lock("job"), 1)

	terms, _ := lead(ctx, other.Election("e"), "leader")
	next(t, terms)
	_, standing := lead(ctx, db.Election("e"), "candidate")
	hasCandidates := func() bool {
		candidates, err := other.Election("e").Candidates(ctx)
		must(t, err)
		return len(candidates) > 0
	}
	eventually(t, "the candidate stands", hasCandidates)

	_, shutdown := beginShutdown(t, db)

	_, leasing := db.Lease(ctx, time.Hour)
	_, registering := db.Register(ctx, tenure.Instance{Service: "web"})
	locking, running := db.Lock("new").Do(ctx, nothing), db.Election("new").Run(ctx, tenure.Candidate{}, nothing)
	for _, err := range []error{next(t, waiting), next(t, standing), leasing, registering, locking, running} {
		is(t, err, tenure.ErrClosed)
	}
	awaitWaiters(t, other.Lock("job"), 0)
	eventually(t, "the candidate has left", func() bool { return !hasCandidates() })

	must(t, errors.Join(held.Check(), held.Release(), next(t, shutdown)))
}

func TestShutdownAsksLeadersToStopAtOnce(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint())

	var shutdown <-chan error
	err := db.Election("e").Run(t.Context(), tenure.Candidate{}, func(ctx context.Context, term *tenure.Term) error {
		_, shutdown = beginShutdown(t, db)
		next(t, ctx.Done())
		is(t, term.Check(), tenure.ErrClosed)
		is(t, db.Lock("inner").Do(t.Context(), nothing), tenure.ErrClosed)
		return term.Proclaim(t.Context(), "stopping")
	})

	is(t, err, tenure.ErrClosed)
	must(t, next(t, shutdown))
}

func TestShutdownKeepsAHandleUntilItsRelease(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	db, other := connect(t, endpoint, tenure.Timeout(time.Second)), connect(t, endpoint)
	held := acquire(t, db.Lock("job"))
	_, shutdown := beginShutdown(t, db)

	// The shorter grace period applies to both calls.
	mentions(t, db.Close(), "still runs")
	mentions(t, next(t, shutdown), "still runs")
	is(t, held.Check(), tenure.ErrClosed)
	is(t, other.Lock("job", tenure.Wait(0)).Do(t.Context(), nothing), tenure.ErrBusy)

	must(t, held.Release())
	must(t, db.Shutdown(t.Context()))
}

func TestShutdownWaitsNeitherForItsCallerNorForAnExpiredHandle(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint())
	expired := acquire(t, db.Lock("expired"))
	server.Advance(time.Hour)
	mentions(t, expired.Check(), "lost")

	must(t, db.Lock("job").Do(t.Context(), func(_ context.Context, held *tenure.Locked) error {
		return errors.Join(db.Shutdown(t.Context()), held.Check())
	}))
	must(t, next(t, background(func() error { return db.Shutdown(t.Context()) })))
}

func TestShutdownDrainsInstancesDespiteAnOutage(t *testing.T) {
	var down, deregistered atomic.Bool
	var failures atomic.Int32
	ctx, endpoint := t.Context(), tenuretest.New(t).Endpoint()
	db := connect(t, endpoint, intercept("", func(call exchange) error {
		switch in := call.in.(type) {
		case *wire.DeregisterRequest:
			deregistered.Store(true)
		case *wire.SetInstanceRequest:
			if down.Load() || !in.GetForce() {
				failures.Add(1)
				return errCut
			}
		}
		return call.pass()
	}), tenure.Timeout(time.Second))
	me, err := db.Register(ctx, tenure.Instance{Service: "web"})
	must(t, err)
	instances := resolve(t, connect(t, endpoint), "web")
	held := acquire(t, db.Lock("job"))

	down.Store(true)
	_, shutdown := beginShutdown(t, db)
	eventually(t, "the drain has failed repeatedly", func() bool { return failures.Load() > 10 })
	down.Store(false)

	awaitInstances(t, instances, 0)
	is(t, me.Undrain(ctx), tenure.ErrClosed)
	equal(t, deregistered.Load(), false)

	must(t, errors.Join(held.Release(), next(t, shutdown)))
	equal(t, deregistered.Load(), true)
}

func TestGracePeriodEndsWithTheLastValidGrant(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint(), tenure.Timeout(time.Second))
	handle := acquire(t, db.Lock("handle"))

	err := db.Lock("function").Do(t.Context(), func(context.Context, *tenure.Locked) error {
		server.BreakLock("function", "test")
		_, shutdown := beginShutdown(t, db)
		is(t, db.Lock("inner").Do(t.Context(), nothing), tenure.ErrClosed)
		must(t, handle.Check())

		server.BreakLock("handle", "test")
		mentions(t, next(t, shutdown), "still runs")
		return handle.Release()
	})
	mentions(t, err, "broken")
}
