// Panics, nested calls, callbacks and Close.

package tenure_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestPanicAndGoexitGiveTheGrantBack(t *testing.T) {
	db := connect(t, cluster(t))
	lock, election := db.Lock(t.Name(), tenure.Wait(0)), db.Election(t.Name()).WithWait(0)

	for want, abort := range map[any]func(){"slip": func() { panic("slip") }, nil: runtime.Goexit} {
		recovered := make(chan any)
		go func() {
			defer func() { recovered <- recover() }()
			_ = election.Lead(t.Context(), tenure.Candidate{}, func(ctx context.Context, _ *tenure.Term) error {
				return lock.Do(ctx, func(context.Context, *tenure.Locked) error { abort(); return nil })
			})
		}()

		equal(t, next(t, recovered), want)
		must(t, lock.Do(t.Context(), nothing))
		must(t, election.Lead(t.Context(), tenure.Candidate{}, nothing))
	}
}

func TestNestedAcquireFailsInsteadOfDeadlocking(t *testing.T) {
	ctx, db := open(t)
	lock, election := db.Lock(t.Name()), db.Election(t.Name())

	var detached <-chan error
	must(t, lock.Do(ctx, func(inner context.Context, _ *tenure.Locked) error {
		is(t, lock.Do(ctx, nothing), tenure.ErrDeadlock)
		is(t, next(t, background(func() error { return lock.Do(inner, nothing) })), tenure.ErrDeadlock)
		detached = background(func() error { return lock.Do(context.WithoutCancel(inner), nothing) })
		awaitWaiters(t, lock, 1)
		return nil
	}))
	must(t, next(t, detached))

	is(t, election.Lead(ctx, tenure.Candidate{}, func(ctx context.Context, _ *tenure.Term) error {
		return election.Lead(ctx, tenure.Candidate{}, nothing)
	}), tenure.ErrDeadlock)
}

func TestCompatibleNestedAcquireFailsOnlyBehindAWaiter(t *testing.T) {
	ctx, db := open(t)
	for small, large := range map[*tenure.Lock]*tenure.Lock{
		db.Lock("nested/rw", tenure.Shared()):       db.Lock("nested/rw"),
		db.Lock("nested/gpu", tenure.Permits(1, 3)): db.Lock("nested/gpu", tenure.Permits(3, 3)),
	} {
		var waiter <-chan error
		must(t, small.Do(ctx, func(inner context.Context, _ *tenure.Locked) error {
			must(t, small.Do(inner, nothing))
			is(t, large.Do(inner, nothing), tenure.ErrDeadlock)

			waiter = background(func() error { return large.Do(ctx, nothing) })
			awaitWaiters(t, large, 1)
			is(t, small.Do(inner, nothing), tenure.ErrDeadlock)
			return nil
		}))
		must(t, next(t, waiter))
	}
}

func TestReleaseInsideTheWorkIsNoLoss(t *testing.T) {
	ctx, db := open(t)
	must(t, db.Lock(t.Name()).Do(ctx, func(_ context.Context, held *tenure.Locked) error { return held.Release() }))
}

func TestCloseEndsEverything(t *testing.T) {
	ctx, endpoints, name := t.Context(), cluster(t), t.Name()
	db, other := connect(t, endpoints), connect(t, endpoints)
	lease, err := db.Lease(ctx, time.Hour)
	must(t, err)
	_, err = db.KV().Put(ctx, name, "", tenure.WithLease(lease.ID()))
	must(t, err)
	_, err = db.Register(ctx, tenure.Instance{Service: name, Port: 80, TTL: time.Hour})
	must(t, err)
	_, err = db.Resolve(ctx, name)
	must(t, err)
	held := acquire(t, other.Lock(name))
	terms := make(chan *tenure.Term, 1)
	leading := background(func() error { return db.Election(name).Run(ctx, tenure.Candidate{}, untilCancelled(terms)) })
	waiting := background(func() error { return db.Lock(name).Do(ctx, nothing) })
	_, watching := collect(db.KV().Watch(ctx, name, 0))
	_, observing := collect(db.Election(name).Observe(ctx))
	next(t, terms)
	awaitWaiters(t, db.Lock(name), 1)

	must(t, db.Close())

	for _, result := range []<-chan error{leading, waiting, watching, observing} {
		is(t, next(t, result), tenure.ErrClosed)
	}
	is(t, db.Lock(name).Do(ctx, nothing), tenure.ErrClosed)
	must(t, errors.Join(held.Release(), other.Close(), lease.Close(ctx), db.Close()))
	eventually(t, "no goroutine of the library is left", func() bool {
		stacks := make([]byte, 4<<20)
		return !bytes.Contains(stacks[:runtime.Stack(stacks, true)], []byte("clients/go."))
	})

	other = connect(t, endpoints)
	acquire(t, other.Lock(name, tenure.Wait(0)))
	pair, err := other.KV().Get(ctx, name)
	must(t, err)
	equal(t, pair, nil)
	instances, err := other.Resolve(ctx, name)
	must(t, err)
	equal(t, len(instances.All()), 0)
}

func TestCloseKeepsTheLockWhileItsWorkRuns(t *testing.T) {
	for _, fromInside := range []bool{true, false} {
		endpoint := tenuretest.New(t).Endpoint()
		db, other := connect(t, endpoint, tenure.Timeout(time.Second)), connect(t, endpoint)

		err := db.Lock("job").Do(t.Context(), func(ctx context.Context, _ *tenure.Locked) error {
			if fromInside {
				must(t, db.Close())
			} else {
				mentions(t, next(t, background(db.Close)), "still runs")
			}
			next(t, ctx.Done())
			is(t, other.Lock("job", tenure.Wait(100*time.Millisecond)).Do(t.Context(), nothing), tenure.ErrBusy)
			return nil
		})

		is(t, err, tenure.ErrClosed)
		acquire(t, other.Lock("job"))
	}
}

// lines is a log destination that blocks until it is read.
type lines chan string

func (l lines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func TestRunOutlastsAnOutageDespiteBlockedAndPanickingCallbacks(t *testing.T) {
	var down atomic.Bool
	var opens atomic.Int32
	server, states, log := tenuretest.New(t), make(chan tenure.State), make(lines)
	db := connect(t, server.Endpoint(), tenure.TTL(2*time.Second), tenure.Timeout(300*time.Millisecond),
		intercept("/Open", func(call exchange) error { opens.Add(1); return call.pass() }), failWhile(&down, ""),
		tenure.Logger(slog.New(slog.NewTextHandler(log, nil))),
		tenure.OnStateChange(func(state tenure.State) { states <- state; panic("slip") }))
	ctx, stop := context.WithCancel(t.Context())
	terms := make(chan *tenure.Term, 1)
	result := background(func() error { return db.Election("e").Run(ctx, tenure.Candidate{}, untilCancelled(terms)) })
	next(t, terms)

	down.Store(true)
	eventually(t, "opening a session has failed repeatedly", func() bool { return opens.Load() > 12 })
	server.Advance(time.Minute)
	down.Store(false)
	equal(t, next(t, terms).Epoch(), 2)
	stop()
	is(t, next(t, result), context.Canceled)

	for _, want := range []tenure.State{tenure.StateConnected, tenure.StateSuspended, tenure.StateLost, tenure.StateConnected} {
		eventually(t, string(want), func() bool { return next(t, states) == want })
	}
	eventually(t, "the loss is logged", func() bool { return strings.Contains(next(t, log), "session lost") })

	// Unblocks the remaining callbacks.
	go func() {
		for {
			select {
			case <-log:
			case <-states:
			}
		}
	}()
}

func TestStateCallbackMayCloseTheClient(t *testing.T) {
	closed := make(chan error)
	var db *tenure.Client
	db = connect(t, cluster(t), tenure.OnStateChange(func(tenure.State) { closed <- db.Close() }))

	_, _ = db.KV().Get(t.Context(), "k")
	must(t, next(t, closed))
}

func TestHealthCheckSurvivesAPanic(t *testing.T) {
	ctx, db := open(t)
	var calls atomic.Int32
	_, err := db.Register(ctx, tenure.Instance{Service: t.Name(), CheckEvery: 10 * time.Millisecond, Check: func(context.Context) error {
		switch calls.Add(1) {
		case 1:
			panic("slip")
		case 2:
			runtime.Goexit()
		}
		return nil
	}})
	must(t, err)

	instances, err := db.Resolve(ctx, t.Name())
	must(t, err)
	eventually(t, "the instance passes", func() bool { return len(instances.All()) == 1 })
}

func TestFailedCheckPublishesOnlyTheTypeOfItsError(t *testing.T) {
	notes := make(chan string, 100)
	record := intercept("Registry/Beat", func(call exchange) error {
		if note := call.in.(*wire.HeartbeatRequest).GetHeartbeats()[0].GetNote(); note != "" {
			notes <- note
		}
		return call.pass()
	})
	check := func(context.Context) error { return errors.New("postgres://app:made-up@db") }
	_, err := connect(t, start(t).endpoint, record).Register(t.Context(), tenure.Instance{Service: "web", CheckEvery: 10 * time.Millisecond, Check: check})
	must(t, err)

	equal(t, next(t, notes), "the check failed: *errors.errorString")
}

func TestRepeatedRegistrationSetsTheHeartbeatInterval(t *testing.T) {
	var registrations atomic.Int32
	shorten := intercept("Registry/Register", func(call exchange) error {
		err := call.pass()
		if registrations.Add(1) > 1 {
			call.out.(*wire.RegisterResponse).TtlS = 1
		}
		return err
	})
	forget := intercept("Registry/Beat", func(call exchange) error {
		call.out.(*wire.HeartbeatResponse).Results = []*wire.HeartbeatResult{{Outcome: wire.HeartbeatResult_NOT_REGISTERED}}
		return nil
	})
	db := connect(t, start(t).endpoint, shorten, forget)
	instance, err := db.Register(t.Context(), tenure.Instance{Service: "web", TTL: 5 * time.Minute})
	must(t, err)

	instance.SetHealth(tenure.Passing, "causes a heartbeat")
	eventually(t, "more heartbeats follow", func() bool { return registrations.Load() > 3 })
}
