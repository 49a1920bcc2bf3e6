// The wait of a scheduled job, which ends with the lock or with another caller's run of the slot.

package tenure

import (
	"context"
	"errors"
)

// errSlotDone ends a wait for the lock.
var errSlotDone = errors.New("another caller has started the slot")

// acquire returns either the lock, or the run because of which the slot is skipped.
func (j *onceJob) acquire(ctx context.Context) (*Locked, *Run, error) {
	// Waiting for the lock may outlast an outage, and the key is read again then.
	last, err := j.lock.LastRun(ctx)
	if err != nil && !isOutage(err) {
		return nil, nil, err
	}
	if j.isDone(last) {
		return nil, last, nil
	}

	held, last, err := j.acquireUnlessDone(ctx)
	if !errors.Is(err, ErrBusy) || errors.Is(err, ErrDeadlock) {
		return held, last, err
	}
	busy := err

	last, err = j.lock.LastRun(ctx)
	if err != nil || j.isDone(last) {
		return nil, last, err
	}

	// The slot is not due while another caller runs it, even if this one would retry it.
	if j.isAttemptedBy(last) && last.Token > 0 {
		if running, err := j.lock.CheckToken(ctx, last.Token); err != nil || running {
			return nil, last, err
		}
	}
	return nil, nil, busy
}

// acquireUnlessDone waits for the lock and polls the record, so that the caller need not wait for the end
// of another host's job.
func (j *onceJob) acquireUnlessDone(ctx context.Context) (*Locked, *Run, error) {
	limited := *j.lock
	if limited.wait == forever && j.once.Per > 0 {
		limited.wait = j.slotEnd.Sub(j.once.now())
	}
	limited.wait = max(limited.wait, onceWaitMin)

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
	var pauses backoff
	for sleep(ctx, pauses.pause()) {
		if last, _ := j.lock.LastRun(ctx); j.isDone(last) {
			return last
		}
	}
	return nil
}
