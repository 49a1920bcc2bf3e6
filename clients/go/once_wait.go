// The wait of a scheduled job, which ends with the lock or with another caller's run of the slot.

package tenure

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// oncePollInterval is the time between a waiter's reads of the record.
// Even on a slow disk, a free lock is granted sooner.
const oncePollInterval = time.Second

// errSlotDone ends a wait for the lock.
var errSlotDone = errors.New("another caller has started the slot")

// acquire returns either the lock, or the run because of which the slot is skipped.
func (j *onceJob) acquire(ctx context.Context) (*Locked, *Run, error) {
	giveUp := fromNow(j.waitLimit())
	last, err := j.readUntil(ctx, giveUp, j.lock.LastRun)
	// After an outage, the key is read again under the lock.
	if err != nil && (!isOutage(err) || giveUp.until() == 0) {
		return nil, nil, err
	}
	if j.isDone(last) {
		return nil, last, nil
	}

	held, last, err := j.acquireUnlessDone(ctx, giveUp)
	if !errors.Is(err, ErrBusy) || errors.Is(err, ErrDeadlock) {
		return held, last, err
	}
	busy := err

	if last, err = j.readUntil(ctx, now(), j.doneOrRunning); err != nil || last != nil {
		return nil, last, err
	}
	return nil, nil, busy
}

// waitLimit returns the lock's limit, or by default the time until the slot ends.
func (j *onceJob) waitLimit() time.Duration {
	if j.lock.wait == forever && j.once.Per > 0 {
		return max(j.slotEnd.Sub(j.once.now()), onceWaitMin)
	}
	return max(j.lock.wait, onceWaitMin)
}

// readUntil treats a read like the request for the lock: it outlasts outages until the limit, and is
// cut off soon after.
func (j *onceJob) readUntil(ctx context.Context, giveUp moment, read func(context.Context) (*Run, error)) (*Run, error) {
	if giveUp == never {
		return read(ctx)
	}
	ctx, entry := j.lock.client.withOverrun(ctx, giveUp)
	defer j.lock.client.pool.watchdog.release(entry)

	client := j.lock.client
	earlier := client.pool.lastFault.Load()
	last, err := read(ctx)
	for mayPass(err, nil) && giveUp.until() > 0 {
		if client.admission(markNested(ctx, client.enclosing(ctx))).Err() != nil {
			return nil, ErrClosed
		}
		sleep(ctx, outagePause)
		last, err = read(ctx)
	}
	if errors.Is(err, errOverrun) {
		err = fmt.Errorf("%w: %v: %v", ErrUnavailable, err, client.pool.faultAfter(earlier))
	}
	return last, err
}

// doneOrRunning returns the run because of which the slot is not due, or nil.
func (j *onceJob) doneOrRunning(ctx context.Context) (*Run, error) {
	last, err := j.lock.LastRun(ctx)
	if err != nil || j.isDone(last) {
		return last, err
	}

	// The slot is not due while another caller runs it, even if this one would retry it.
	if j.isAttemptedBy(last) && last.Token > 0 {
		if running, err := j.lock.CheckToken(ctx, last.Token); err != nil || running {
			return last, err
		}
	}
	return nil, nil
}

// acquireUnlessDone waits for the lock and polls the record, so that the caller need not wait for the end
// of another host's job.
func (j *onceJob) acquireUnlessDone(ctx context.Context, giveUp moment) (*Locked, *Run, error) {
	limited := *j.lock
	if giveUp != never {
		limited.wait = max(giveUp.until(), onceWaitMin)
	}

	if ctx.Done() == nil {
		// A detached context must not count as nested because it becomes cancellable here.
		ctx = context.WithValue(ctx, enclosingKey{j.lock.client}, nil)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	polled := make(chan *Run, 1)
	go func() {
		polled <- j.pollUntilDone(ctx)
		cancel(errSlotDone)
	}()

	held, err := limited.acquire(ctx)
	cancel(nil)
	if done := <-polled; done != nil && err != nil {
		return nil, done, nil
	}
	return held, nil, err
}

// pollUntilDone returns the run that rules out the slot, or nil when the context ends. Errors are left to
// the read after the wait.
func (j *onceJob) pollUntilDone(ctx context.Context) *Run {
	for sleep(ctx, oncePollInterval) {
		if last, _ := j.lock.LastRun(ctx); j.isDone(last) {
			return last
		}
	}
	return nil
}
