// The time limit for holding a lock, which frees the lock of work that hangs.

package tenure

import (
	"context"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const (
	// heldTooLong is the reason of a LostError.
	heldTooLong = "it was held for longer than HoldAtMost"
	// stopGrace is the time that work gets to stop after its limit.
	stopGrace = 2 * time.Second
)

// HoldAtMost makes a grant end with a LostError after this time, which must be positive. The lock is
// released when the work has stopped. If the work hangs, that happens after 2 s plus the lock delay, and
// only the guard and the token protect the data from then on.
func HoldAtMost(limit time.Duration) LockOption { return func(l *Lock) { l.holdLimit = limit } }

// untilLimit returns the time left of HoldAtMost, and ends the grant if there is none.
func (a *acquisition) untilLimit() time.Duration {
	left := a.limit.until()
	if left == 0 {
		a.lose(heldTooLong)
	}
	return left
}

// enforceLimit ends a grant at its limit, and gives it back unless the application does so in time.
func (l *Lock) enforceLimit(a *acquisition) {
	isKeptFor := func(span time.Duration) bool {
		return !await(a.session.life, a.tried, span) && a.session.life.Err() == nil
	}

	for left := a.untilLimit(); left > 0; left = a.untilLimit() {
		if !isKeptFor(min(left, look)) {
			return
		}
	}

	// The server takes the end for a release, so the lock delay has to pass here.
	for isKeptFor(stopGrace) {
		if delay, err := l.lockDelay(a.session.life); err == nil {
			if isKeptFor(delay) {
				a.end()
			}
			return
		}
	}
}

// lockDelay returns the delay of the option, or else the longest one in the policies of the locks.
func (l *Lock) lockDelay(ctx context.Context) (time.Duration, error) {
	if l.delay != nil {
		return time.Duration(*l.delay) * time.Second, nil
	}

	var seconds int64
	for _, spec := range l.specs {
		in, out := &wire.InspectLockRequest{Name: spec.GetName(), Limit: 1}, &wire.InspectLockResponse{}
		if err := l.client.do(ctx, call{method: "/tenure.v1.Locks/Inspect", in: in, out: out}); err != nil {
			return 0, err
		}
		seconds = max(seconds, out.GetPolicy().GetDelayS())
	}
	return time.Duration(seconds) * time.Second, nil
}
