// The holder protocol under lost, late and reordered messages.

package tenure_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestRenewalsAloneReportElectionAndRevocation(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint(), silentStreams, tenure.TTL(3*time.Second))
	broken, other := acquire(t, db.Lock("broken")), acquire(t, db.Lock("other"))
	first, deposed := lead(t.Context(), db.Election("e"), "a")
	next(t, first)
	second, _ := lead(t.Context(), db.Election("e"), "b")
	awaitCandidates(t, db.Election("e"), 1)

	server.BreakLock("broken", "maintenance")
	server.Depose("e", "failover")
	server.RequestRelease("other", "deployment")

	next(t, broken.Lost())
	mentions(t, broken.Check(), "maintenance")
	mentions(t, next(t, deposed), "failover")
	next(t, second)
	equal(t, next(t, other.ReleaseRequested()), "deployment")
	must(t, other.Check())
}

func TestRevocationIsAcknowledgedOnlyAfterTheWork(t *testing.T) {
	server := start(t)
	db := connect(t, server.endpoint)
	lock := db.Lock("job")

	err := lock.Do(t.Context(), func(ctx context.Context, held *tenure.Locked) error {
		server.post("/v1/locks/break", `{"name":"job","token":%d,"reason":"stuck"}`, held.Token())
		next(t, ctx.Done())
		_, err := connect(t, server.endpoint).Lock("job", tenure.Wait(300*time.Millisecond)).Acquire(t.Context())
		is(t, err, tenure.ErrBusy)
		equal(t, len(inspect(t, lock).Revoked), 1)
		return nil
	})

	mentions(t, err, "stuck")
	acquire(t, lock)
}

func TestKilledSessionIsAcknowledged(t *testing.T) {
	server := start(t)
	lock := connect(t, server.endpoint).Lock("job")
	held := acquire(t, lock)

	server.post("/v1/sessions/kill", `{"session":"%d","reason":"stuck"}`, inspect(t, lock).Holders[0].Session)
	next(t, held.Lost())
	mentions(t, held.Check(), "stuck")
	equal(t, len(inspect(t, lock).Revoked), 1)

	must(t, held.Release())
	acquire(t, connect(t, server.endpoint).Lock("job"))
}

func TestCancelledAcquireHoldsNothingIfItArrivesLate(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	var late exchange
	db := connect(t, cluster(t), tenure.TTL(5*time.Second), interceptFirst("/Acquire", func(call exchange) error {
		late = call
		cancel()
		return errCut
	}))
	is(t, db.Lock(t.Name()).Do(ctx, nothing), context.Canceled)
	must(t, db.Lock(t.Name(), tenure.Wait(0)).Do(t.Context(), nothing))

	_ = late.send(t.Context())
	acquire(t, db.Lock(t.Name()))
}

func TestWorkDoesNotStartOnAnExpiredGrant(t *testing.T) {
	server := tenuretest.New(t)
	pause := func(call exchange) error {
		defer server.Advance(time.Hour)
		return call.pass()
	}
	db := connect(t, server.Endpoint(), silentStreams, intercept("/Acquire", pause), intercept("/Stand", pause))

	_, err := db.Lock("job").Acquire(t.Context())
	mentions(t, err, "lost")
	terms, result := lead(t.Context(), db.Election("e"), "a")
	mentions(t, next(t, result), "lost")
	equal(t, len(terms), 0)
}

func TestGrantRevokedInTransitIsAcquiredAgain(t *testing.T) {
	server := tenuretest.New(t)
	var witness *tenure.Term
	db := connect(t, server.Endpoint(), interceptFirst("/Acquire", func(call exchange) error {
		err := call.pass()
		server.BreakLock("job", "")
		server.Depose("witness", "")
		next(t, witness.Lost())
		return err
	}))
	terms, _ := lead(t.Context(), db.Election("witness"), "a")
	witness = next(t, terms)

	held := acquire(t, db.Lock("job"))
	current, err := db.Lock("job").CheckToken(t.Context(), held.Token())
	must(t, err)
	equal(t, current, true)
}

func TestReportEndsAHangingAcquire(t *testing.T) {
	var cause error
	db := connect(t, tenuretest.New(t).Endpoint(), interceptFirst("/Acquire", func(call exchange) error {
		must(t, call.pass())
		<-call.ctx.Done()
		cause = context.Cause(call.ctx)
		return errCut
	}))

	acquire(t, db.Lock("job"))
	mentions(t, cause, "overdue")
}

func TestPartialLossFreesTheOtherLocks(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint(), tenure.TTL(2*time.Second))
	released, dropped := acquire(t, db.LockAll([]string{"a", "b"})), acquire(t, db.LockAll([]string{"c", "d"}))

	server.BreakLock("a", "")
	server.BreakLock("c", "")
	next(t, released.Lost())
	next(t, dropped.Lost())
	must(t, released.Release())

	acquire(t, db.Lock("b", tenure.Wait(0)))
	acquire(t, db.Lock("d"))
}

func TestFailedReleaseIsRetriedAndDoesNotFailTheWork(t *testing.T) {
	var down atomic.Bool
	db := connect(t, tenuretest.New(t).Endpoint(), failWhile(&down, ""), tenure.Timeout(time.Second))

	must(t, db.Lock("job").Do(t.Context(), func(context.Context, *tenure.Locked) error {
		down.Store(true)
		return nil
	}))
	down.Store(false)
	acquire(t, db.Lock("job"))
}

func TestFinishedAcquisitionInAReportIsEnded(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.TTL(3*time.Second), interceptFirst("/Release", func(call exchange) error {
		call.out.(*wire.ReleaseLockResponse).Outcome = wire.ReleaseLockResponse_RELEASED
		return nil
	}))

	must(t, db.Lock("job").Do(t.Context(), nothing))
	acquire(t, db.Lock("job"))
}

func TestRenewalThatCannotVouchLosesTheSession(t *testing.T) {
	for reason, report := range map[string]*wire.SessionReport{"lost history": {Revision: 1}, "no renewal": nil} {
		db := connect(t, tenuretest.New(t).Endpoint(), tenure.TTL(2*time.Second), intercept("Sessions/Beat", func(call exchange) error {
			call.out.(*wire.BeatResponse).Beats = []*wire.Beat{{Ttl: 2, Report: report}}
			return nil
		}))

		held := acquire(t, db.Lock("job"))
		next(t, held.Lost())
		mentions(t, held.Check(), reason)
	}
}

func TestSessionReusesItsSlot(t *testing.T) {
	var ids []int64
	db := connect(t, tenuretest.New(t).Endpoint(), intercept("/Acquire", func(call exchange) error {
		ids = append(ids, call.in.(*wire.AcquireLockRequest).GetAcquisitionId())
		return call.pass()
	}))

	for range 3 {
		must(t, db.Lock("job").Do(t.Context(), nothing))
	}
	equal(t, fmt.Sprint(ids), "[1 2 3]")
}

func TestClusterWithoutTrackedAcquisitionsServesOnlyLeases(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint(), intercept("Sessions/Open", func(call exchange) error {
		err := call.pass()
		call.out.(*wire.OpenSessionResponse).TracksAcquisitions = false
		return err
	}))

	lockErr := db.Lock("job", tenure.Wait(time.Hour)).Do(t.Context(), nothing)
	termErr := db.Election("e").Run(t.Context(), tenure.Candidate{}, func(context.Context, *tenure.Term) error {
		return errors.New("elected")
	})
	for _, err := range []error{lockErr, termErr} {
		refused, isRefused := errors.AsType[*tenure.RefusedError](err)
		equal(t, isRefused, true)
		equal(t, refused.Reason, "UNTRACKED")
		mentions(t, err, "upgrade all its members")
	}

	lease, err := db.Lease(t.Context(), time.Minute)
	must(t, err)
	must(t, lease.Check())
}

func TestSessionThatMissedItsDeadlineIsLeftToExpire(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	db := connect(t, endpoint, tenure.TTL(2*time.Second), intercept("/Beat", func(exchange) error { return errCut }))

	mentions(t, db.Lock("job").Do(t.Context(), untilCancelled(make(chan *tenure.Locked, 1))), "no renewal")
	must(t, db.Close())

	// The server's clock has not moved.
	equal(t, inspect(t, connect(t, endpoint).Lock("job")).HolderCount, 1)
}

func TestBurstOfCancellationsSharesCalls(t *testing.T) {
	const waiters = 150
	var inFlight atomic.Int32
	cancelled := make(chan struct{})
	lock := connect(t, tenuretest.New(t).Endpoint(), intercept("/EndAcquisitions", func(call exchange) error {
		defer inFlight.Add(-1)
		if inFlight.Add(1) > 1 {
			t.Error("several calls are in flight")
		}
		<-cancelled
		return call.pass()
	})).Lock("job")
	acquire(t, lock)
	ctx, cancel := context.WithCancel(t.Context())
	var group sync.WaitGroup
	for range waiters {
		group.Go(func() { _ = lock.Do(ctx, nothing) })
	}
	awaitWaiters(t, lock, waiters)

	cancel()
	group.Wait()
	close(cancelled)
	awaitWaiters(t, lock, 0)
}

func TestNewRequestsWaitWhileManyCancelledOnesAreEnded(t *testing.T) {
	var cut atomic.Bool
	cut.Store(true)
	endpoint := tenuretest.New(t).Endpoint()
	db := connect(t, endpoint, tenure.Timeout(time.Second), failWhile(&cut, "/EndAcquisitions"))
	lock := connect(t, endpoint).Lock("busy")
	acquire(t, lock)

	ctx, cancel := context.WithCancel(t.Context())
	var waiters []<-chan error
	for range tenure.AbandonedMax {
		waiters = append(waiters, background(func() error { return db.Lock("busy").Do(ctx, nothing) }))
	}
	awaitWaiters(t, lock, tenure.AbandonedMax)
	cancel()
	for _, waiter := range waiters {
		is(t, next(t, waiter), context.Canceled)
	}

	patient := background(func() error { return db.Lock("free").Do(t.Context(), nothing) })
	mentions(t, db.Lock("other", tenure.Wait(0)).Do(t.Context(), nothing), "cancelled requests")
	equal(t, len(patient), 0)

	cut.Store(false)
	must(t, next(t, patient))
	awaitWaiters(t, lock, 0)
}
