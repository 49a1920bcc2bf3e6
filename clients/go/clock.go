package tenure

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"example.org/tenure.git/clients/go/internal/skip"
)

// moment is a time of this machine's clock, in nanoseconds. It means nothing on other machines.
type moment int64

// suspendMin is the least lead of the wall clock that counts as a suspend. Less can be rounding.
const suspendMin = 100 * time.Millisecond

// combinedClock is Go's monotonic clock, which may stop during suspend, plus the jumps by which the
// wall clock has run ahead of it. A wall clock that is set forward looks like a suspend, which only
// ends grants early.
type combinedClock struct{ offset, suspended time.Duration }

// advance returns the time, given how far both clocks have moved since a common start.
func (c *combinedClock) advance(monotonic, wall time.Duration) time.Duration {
	offset := wall - monotonic
	if jump := offset - c.offset; jump >= suspendMin {
		c.suspended += jump
	}
	c.offset = offset
	return monotonic + c.suspended
}

var (
	start        = time.Now()
	combined     combinedClock
	combinedLock sync.Mutex
)

// sinceStart returns the time since this program's start, on systems that have no clock that is
// known to run during suspend.
func sinceStart() moment {
	combinedLock.Lock()
	defer combinedLock.Unlock()

	current := sample()
	return moment(combined.advance(current.monotonic, current.wall) + skip.Total())
}

// uptime reads the clock of Go's timers. It needs no system call, but may stop during suspend, so no
// grant may depend on it.
func uptime() time.Duration { return time.Since(start) }

// forever stands for no time limit. Unlike the greatest Duration, it can be added to without overflow.
const forever = 100 * 365 * 24 * time.Hour

func (m moment) after(span time.Duration) moment { return m + moment(min(span, forever)) }

// never is the end of a wait without a limit. Checking it needs no system call to read the clock.
const never = moment(2 * forever)

// fromNow returns the end of a wait that starts now.
func fromNow(wait time.Duration) moment {
	if wait >= forever {
		return never
	}
	return now().after(wait)
}

func (m moment) elapsed() time.Duration { return time.Duration(now() - m) }

// roundUp returns a duration in whole units. Rounding down would shorten a delay, a TTL or a wait.
func roundUp(span, unit time.Duration) int64 {
	units := int64(span / unit)
	if span%unit > 0 {
		units++
	}
	return units
}

// until returns the time from now on, or 0 if the moment has passed.
func (m moment) until() time.Duration {
	if m == never {
		return forever
	}
	return max(time.Duration(m-now()), 0)
}

// look is the longest sleep before the clock is read again. Timers stop while a machine is suspended,
// the clock does not.
const look = 500 * time.Millisecond

// sleep waits. It returns false if the context ends before.
func sleep(ctx context.Context, span time.Duration) bool {
	await(ctx, nil, span)
	return ctx.Err() == nil
}

// sleepUntil waits for a moment. It returns false if the context ends before.
func sleepUntil(ctx context.Context, at moment) bool {
	for left := at.until(); left > 0; left = at.until() {
		if !sleep(ctx, min(left, look)) {
			return false
		}
	}
	return ctx.Err() == nil
}

// await waits until a channel delivers or is closed. It returns false if the context or the time ends
// before.
func await(ctx context.Context, signal <-chan struct{}, limit time.Duration) bool {
	var timeout <-chan time.Time
	if limit < forever {
		timeout = time.After(limit)
	}

	select {
	case <-signal:
		return true
	case <-ctx.Done():
	case <-timeout:
	}
	return false
}

// offer sends a value if the channel has room.
func offer[T any](channel chan<- T, value T) {
	select {
	case channel <- value:
	default:
	}
}

// either returns a child of ctx that also ends with other, and then has its cause.
func either(ctx, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	if other.Err() != nil {
		cancel(context.Cause(other))
	}

	stop := context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// backoff returns random delays whose limit doubles, so that many clients do not return at the same
// moment.
type backoff struct{ bound time.Duration }

func (b *backoff) pause() time.Duration {
	b.bound = min(max(b.bound*2, 50*time.Millisecond), time.Second)
	return time.Duration(rand.Int64N(int64(b.bound)))
}

func (b *backoff) reset() { b.bound = 0 }
