// The time limit for holding a lock.

package tenure_test

import (
	"context"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestHoldLimitEndsOnlyItsOwnGrant(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint())
	other := acquire(t, db.Lock("other"))

	err := db.Lock("job", tenure.HoldAtMost(time.Minute)).Do(t.Context(), func(ctx context.Context, held *tenure.Locked) error {
		equal(t, held.Remaining() <= time.Minute, true)
		server.Advance(time.Minute)
		next(t, ctx.Done())
		return nil
	})

	mentions(t, err, "HoldAtMost")
	must(t, other.Check())
	acquire(t, db.Lock("job", tenure.Wait(0)))
	mentions(t, db.Lock("free", tenure.HoldAtMost(0)).Do(t.Context(), nothing), "positive")
}

func TestHoldLimitFreesTheLockOfHangingWorkAfterTheLockDelay(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint(), intercept("/Inspect", func(call exchange) error {
		call.out.(*wire.InspectLockResponse).Policy = &wire.LockPolicy{DelayS: 1}
		return nil
	}))
	started := time.Now()
	held := acquire(t, db.Lock("job", tenure.HoldAtMost(time.Millisecond)))

	acquire(t, db.Lock("job"))

	equal(t, time.Since(started) >= 3*time.Second, true)
	mentions(t, held.Check(), "HoldAtMost")
}
