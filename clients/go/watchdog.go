// Ends the attempts of calls. Nearly all are answered first, so they share one timer, and do not
// subscribe to each event that could interrupt them.

package tenure

import (
	"context"
	"sync"
	"time"
)

// reviewPause is the least time between two reviews, so that a burst of events causes only one.
const reviewPause = time.Millisecond

const (
	// reviewInterval is the longest time between two reviews while a limit is pending. A pause of the
	// process shows only once a review is overdue, and silence only at a review.
	reviewInterval = patienceMin
	// reviewJitter is how late a review may be without counting as a pause.
	reviewJitter = 20 * time.Millisecond
)

// interrupts are the events that end a call early. Each is optional, and must wake the watchdog.
type interrupts struct {
	session, client, route context.Context
	// waiter interrupts the call when its response is overdue.
	waiter *acquisition
	// flight is reviewed for the silence of its member.
	flight *flight
}

// cause returns why a call with this context has to end, or nil.
func (i interrupts) cause(ctx context.Context) error {
	for _, life := range [...]context.Context{ctx, i.session, i.client, i.route} {
		if life != nil && life.Err() != nil {
			return context.Cause(life)
		}
	}
	if i.waiter != nil && i.waiter.isOverdue.Load() {
		return errOverdue
	}
	return nil
}

// watchdog cancels contexts at their time limits, and after their interrupts.
type watchdog struct {
	lock    sync.Mutex
	watched []*watched
	// timer starts a review at reviewAt, or is nil.
	timer    *time.Timer
	reviewAt time.Duration
	// paused is the total time by which reviews were overdue.
	paused time.Duration
}

// awake reads the watchdog's clock, which stops while this process is paused, so that no member is
// blamed for that time. No grant may depend on it.
func (w *watchdog) awake() time.Duration {
	w.lock.Lock()
	defer w.lock.Unlock()
	return w.now()
}

// now is like awake, but the lock must be held.
func (w *watchdog) now() time.Duration {
	current := uptime() - w.paused
	if w.timer == nil || current-w.reviewAt <= reviewJitter {
		return current
	}

	// The jitter counts, so that no earlier reading is greater.
	w.paused += current - w.reviewAt - reviewJitter
	return w.reviewAt + reviewJitter
}

// watched is a context under a watchdog.
type watched struct {
	interrupts
	ctx lazyContext
	// since is the watchdog's time at the start.
	since time.Duration
	// due is the watchdog's time at which the context ends with the cause late.
	due   time.Duration
	late  error
	index int
}

// watch returns a child of ctx that ends after an interrupt, or at the limit with the cause late. The
// caller must call release.
//
// The limit is no deadline: gRPC would pass that on, and the server's timer would race with this one.
func (w *watchdog) watch(ctx context.Context, events interrupts, limit time.Duration, late error) (context.Context, *watched) {
	entry := &watched{interrupts: events, ctx: lazyContext{parent: ctx}, late: late}

	w.lock.Lock()
	current := w.now()
	entry.since = current
	entry.due = current + min(limit, forever)
	entry.index = len(w.watched)
	w.watched = append(w.watched, entry)
	if limit < forever {
		w.reviewBy(current + min(limit/4, reviewInterval))
	}
	w.lock.Unlock()

	// The review for an earlier interrupt may be over.
	if cause := events.cause(ctx); cause != nil {
		entry.ctx.cancel(cause)
	}
	return &entry.ctx, entry
}

// release cancels a context and forgets it.
func (w *watchdog) release(entry *watched) {
	entry.ctx.cancel(nil)
	w.lock.Lock()
	defer w.lock.Unlock()

	last := len(w.watched) - 1
	moved := w.watched[last]
	moved.index = entry.index
	w.watched[entry.index] = moved
	w.watched[last] = nil
	w.watched = w.watched[:last]
}

// await waits for a signal, which may be nil. It returns false after the limit or an interrupt.
func (w *watchdog) await(ctx context.Context, events interrupts, signal <-chan struct{}, limit time.Duration) bool {
	ctx, entry := w.watch(ctx, events, forever, nil)
	defer w.release(entry)
	return await(ctx, signal, limit)
}

// wake makes the watchdog look for interrupts.
func (w *watchdog) wake() {
	w.lock.Lock()
	defer w.lock.Unlock()
	w.reviewBy(w.now())
}

// reviewBy schedules a review, unless an earlier one is pending. The lock must be held.
func (w *watchdog) reviewBy(due time.Duration) {
	// A timer that cannot be stopped is about to review.
	if due >= forever || w.timer != nil && (w.reviewAt <= due || !w.timer.Stop()) {
		return
	}
	w.timer, w.reviewAt = time.AfterFunc(max(due-w.now(), reviewPause), w.review), due
}

func (w *watchdog) review() {
	w.lock.Lock()
	defer w.lock.Unlock()

	current, next := w.now(), forever
	for _, entry := range w.watched {
		switch cause := entry.cause(context.Background()); {
		case cause != nil:
			entry.ctx.cancel(cause)
		case entry.due <= current:
			entry.ctx.cancel(entry.late)
		case entry.due < forever:
			next = min(next, entry.due, current+reviewInterval)
			if entry.flight != nil {
				next = min(next, entry.flight.review(entry, current))
			}
		}
	}

	w.timer = nil
	w.reviewBy(next)
}
