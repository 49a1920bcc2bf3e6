// Thousands of concurrent requests of one client.

package tenure_test

import (
	"context"
	"errors"
	"math"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

const crowdSize = 5000

// stall keeps the requests for locks from the server until they are cancelled, and counts them in calls.
func stall(calls *atomic.Int32) tenure.Option {
	return intercept("/Acquire", func(call exchange) error {
		calls.Add(1)
		defer calls.Add(-1)
		<-call.ctx.Done()
		return errCut
	})
}

// crowd makes requests concurrently. The channel delivers their errors once all have returned.
func crowd(size int, request func(index int) error) <-chan error {
	results := make([]error, size)
	var group sync.WaitGroup
	for index := range size {
		group.Go(func() { results[index] = request(index) })
	}
	return background(func() error {
		group.Wait()
		return errors.Join(results...)
	})
}

func awaitWithoutTurn(t *testing.T, db *tenure.Client, count int) {
	t.Helper()
	session, err := db.Session(t.Context())
	must(t, err)
	eventually(t, "the surplus waits in the client", func() bool { return tenure.WithoutTurn(session) == count })
}

func TestCrowdKeepsFewCallsOpenAndEndsWithItsClient(t *testing.T) {
	for name, test := range map[string]struct {
		lock  func(db *tenure.Client, index int) *tenure.Lock
		calls int
	}{
		"one lock":    {func(db *tenure.Client, _ int) *tenure.Lock { return db.Lock("job") }, tenure.TurnsMax},
		"a lock each": {func(db *tenure.Client, index int) *tenure.Lock { return db.Lock(strconv.Itoa(index)) }, 2 * tenure.TurnsMax},
		"no wait":     {func(db *tenure.Client, _ int) *tenure.Lock { return db.Lock("job", tenure.Wait(0)) }, tenure.TurnsMax},
	} {
		t.Run(name, func(t *testing.T) {
			var calls atomic.Int32
			db := connect(t, tenuretest.New(t).Endpoint(), tenure.Timeout(time.Hour), stall(&calls))
			result := crowd(crowdSize, func(index int) error {
				if err := test.lock(db, index).Do(t.Context(), nothing); !errors.Is(err, tenure.ErrClosed) {
					return errors.Join(errors.New("expected ErrClosed"), err)
				}
				return nil
			})

			awaitWithoutTurn(t, db, crowdSize-test.calls)
			eventually(t, "the others are sent", func() bool { return int(calls.Load()) == test.calls })
			must(t, db.Close())
			must(t, next(t, result))
		})
	}
}

func TestSurplusWaitersJoinInOrderAndKeepTheirLimits(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	db := connect(t, endpoint, tenure.Timeout(time.Hour))
	lock := connect(t, endpoint).Lock("job")
	held := acquire(t, lock)

	var cancels []context.CancelFunc
	wait := func(label string) <-chan error {
		ctx, cancel := context.WithCancel(t.Context())
		cancels = append(cancels, cancel)
		return background(func() error { return db.Lock("job", tenure.Label("name", label)).Do(ctx, nothing) })
	}
	for range tenure.TurnsMax {
		wait("early")
	}
	awaitWaiters(t, lock, tenure.TurnsMax)
	var surplus []<-chan error
	for _, label := range []string{"cancelled", "first", "second"} {
		surplus = append(surplus, wait(label))
		awaitWithoutTurn(t, db, len(surplus))
	}

	// Neither another lock nor a request that gives up depends on the waiters.
	must(t, db.Lock("free").Do(t.Context(), nothing))
	is(t, db.Lock("job", tenure.Wait(0)).Do(t.Context(), nothing), tenure.ErrBusy)
	eventually(t, "a limited request finds the lock busy", func() bool {
		return errors.Is(db.Lock("job", tenure.Wait(10*time.Millisecond)).Do(t.Context(), nothing), tenure.ErrBusy)
	})
	cancels[tenure.TurnsMax]()
	is(t, next(t, surplus[0]), context.Canceled)

	for index, label := range []string{"first", "second"} {
		cancels[index]()
		eventually(t, label+" is last in the queue", func() bool {
			waiters := inspect(t, lock).Waiters
			return len(waiters) == tenure.TurnsMax && waiters[len(waiters)-1].Labels["name"] == label
		})
	}

	for _, cancel := range cancels[:tenure.TurnsMax] {
		cancel()
	}
	must(t, held.Release())
	must(t, next(t, surplus[1]))
	must(t, next(t, surplus[2]))
}

func TestWaitersForManyLocksDoNotKeepARequestFromAFreeOne(t *testing.T) {
	const waiters = 3 * tenure.TurnsMax
	var waiting atomic.Int32
	db := connect(t, tenuretest.New(t).Endpoint(), intercept("/Acquire", func(call exchange) error {
		switch in := call.in.(*wire.AcquireLockRequest); {
		case in.GetLocks()[0].GetName() == "free":
			return call.pass()
		case in.GetWaitMs() == 1:
			call.out.(*wire.AcquireLockResponse).Outcome = wire.AcquireLockResponse_QUEUED
			return nil
		}

		waiting.Add(1)
		defer waiting.Add(-1)
		<-call.ctx.Done()
		return errCut
	}))

	crowd(waiters, func(index int) error { return db.Lock(strconv.Itoa(index)).Do(t.Context(), nothing) })
	eventually(t, "each waiter has a call open", func() bool { return waiting.Load() == waiters })
	acquire(t, db.Lock("free"))
}

func TestCrowdOnOneLockIsServedByFewCallsAtATime(t *testing.T) {
	// A channel stands in for the server's queue, which would take a slow machine minutes to serve.
	holder := make(chan struct{}, 1)
	holder <- struct{}{}
	var calls, grants atomic.Int32
	grant := intercept("/Acquire", func(call exchange) error {
		defer calls.Add(-1)
		if calls.Add(1) > tenure.TurnsMax {
			return status.Error(codes.InvalidArgument, "too many calls")
		}

		select {
		case holder <- struct{}{}:
			// No report is recent enough to contradict this token.
			call.out.(*wire.AcquireLockResponse).Grants = []*wire.LockGrant{{Name: "job", Token: math.MaxInt64}}
			return nil
		case <-call.ctx.Done():
			return errCut
		}
	})
	release := intercept("/Release", func(call exchange) error {
		<-holder
		call.out.(*wire.ReleaseLockResponse).Outcome = wire.ReleaseLockResponse_RELEASED
		return nil
	})
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.TTL(24*time.Hour), tenure.Timeout(time.Hour), grant, release)

	result := crowd(crowdSize, func(int) error {
		return db.Lock("job").Do(t.Context(), func(context.Context, *tenure.Locked) error {
			grants.Add(1)
			return nil
		})
	})
	awaitWithoutTurn(t, db, crowdSize-tenure.TurnsMax)
	<-holder

	must(t, next(t, result))
	equal(t, grants.Load(), crowdSize)
}
