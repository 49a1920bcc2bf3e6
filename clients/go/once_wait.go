// The wait of a scheduled job, which ends with the lock or with another caller's run of the slot.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// oncePollInterval is the time between a waiter's checks of the slot.
// Even on a slow disk, a free lock is granted sooner.
const oncePollInterval = time.Second

// errSlotDone ends a wait for the lock.
var errSlotDone = errors.New("another caller has started the slot")

// acquire returns either the lock, or the response because of which the slot is skipped.
func (j *onceJob) acquire(ctx context.Context) (*Locked, *wire.CheckJobResponse, error) {
	// Until the server has named the end of the slot, a whole period stands in for it, if there is one.
	giveUp := fromNow(j.waitLimit(cmp.Or(time.Duration(j.trigger.GetPeriodS())*time.Second, forever)))
	first, err := j.checkUntil(ctx, giveUp)
	switch {
	case isOutage(err) && giveUp.until() > 0:
		// Start decides in any case.
	case err != nil:
		return nil, nil, err
	case first.GetOutcome() == wire.CheckJobResponse_DONE:
		return nil, first, nil
	case first.GetSlotEnd() != 0:
		giveUp = min(giveUp, fromNow(j.waitLimit(time.Unix(first.GetSlotEnd(), 0).Sub(wallClock()))))
	}

	held, done, err := j.acquireUnlessDone(ctx, giveUp)
	if !errors.Is(err, ErrBusy) || errors.Is(err, ErrDeadlock) {
		return held, done, err
	}
	busy := err

	// The slot is not due while another caller runs it, even if this one would retry it.
	last, err := j.checkUntil(ctx, now())
	if err != nil || last.GetOutcome() == wire.CheckJobResponse_DUE {
		return nil, nil, cmp.Or(err, busy)
	}
	return nil, last, nil
}

// waitLimit returns the lock's limit, or by default the time until the slot ends.
func (j *onceJob) waitLimit(untilSlotEnd time.Duration) time.Duration {
	if j.lock.wait == forever {
		return max(untilSlotEnd, onceWaitMin)
	}
	return max(j.lock.wait, onceWaitMin)
}

func (j *onceJob) check(ctx context.Context) (*wire.CheckJobResponse, error) {
	in, out := &wire.CheckJobRequest{Name: j.name, Trigger: j.trigger}, &wire.CheckJobResponse{}
	err := j.lock.client.do(ctx, call{method: "/tenure.v1.Jobs/Check", in: in, out: out})
	return out, withJobAdvice(err, j.name)
}

// checkUntil treats a check like the request for the lock: it outlasts outages until the limit, and is
// cut off soon after.
func (j *onceJob) checkUntil(ctx context.Context, giveUp moment) (*wire.CheckJobResponse, error) {
	client := j.lock.client
	if giveUp != never {
		var entry *watched
		ctx, entry = client.withOverrun(ctx, giveUp)
		defer client.pool.watchdog.release(entry)
	}

	earlier := client.pool.lastFault.Load()
	last, err := j.check(ctx)
	for mayPass(err, nil) && giveUp.until() > 0 {
		if client.admission(markNested(ctx, client.enclosing(ctx))).Err() != nil {
			return nil, ErrClosed
		}
		sleep(ctx, outagePause)
		last, err = j.check(ctx)
	}
	if errors.Is(err, errOverrun) {
		err = fmt.Errorf("%w: %v: %v", ErrUnavailable, err, client.pool.faultAfter(earlier))
	}
	return last, err
}

// acquireUnlessDone waits for the lock and polls the slot, so that the caller need not wait for the end
// of another host's job.
func (j *onceJob) acquireUnlessDone(ctx context.Context, giveUp moment) (*Locked, *wire.CheckJobResponse, error) {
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

	polled := make(chan *wire.CheckJobResponse, 1)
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

// pollUntilDone returns the response that rules out the slot, or nil when the context ends. Errors are left
// to the call after the wait.
func (j *onceJob) pollUntilDone(ctx context.Context) *wire.CheckJobResponse {
	for sleep(ctx, oncePollInterval) {
		if response, err := j.check(ctx); err == nil && response.GetOutcome() == wire.CheckJobResponse_DONE {
			return response
		}
	}
	return nil
}
