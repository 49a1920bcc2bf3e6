package tenure

import (
	"context"
	"math/rand/v2"
	"time"

	"example.org/tenure.git/clients/go/internal/skip"
)

// moment is a time of this machine's clock, in nanoseconds. It means nothing on other machines.
type moment int64

var start = time.Now()

func sinceStart() moment { return moment(time.Since(start) + skip.Total()) }

// forever stands for no time limit. Unlike the greatest Duration, it can be added to without overflow.
const forever = 100 * 365 * 24 * time.Hour

func (m moment) after(span time.Duration) moment { return m + moment(min(span, forever)) }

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
func (m moment) until() time.Duration { return max(time.Duration(m-now()), 0) }

// look is the longest sleep before the clock is read again. Timers stop while a machine is suspended,
// the clock does not.
const look = 500 * time.Millisecond

// sleep waits. It returns false if the context ends before.
func sleep(ctx context.Context, span time.Duration) bool {
	timer := time.NewTimer(span)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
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
	select {
	case <-signal:
		return true
	case <-ctx.Done():
	case <-time.After(limit):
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
