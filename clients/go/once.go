// Jobs that start at most once per period, however many processes are scheduled to run them. The
// server's Jobs service decides what is due.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"example.org/tenure.git/clients/go/internal/skip"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const (
	// onceWaitMin is the shortest wait for the lock. Callers usually arrive in the same second, and the
	// one that got the lock needs a moment to record its start.
	onceWaitMin = 3 * time.Second
	// recordTimeout is how long a holder tries to record a result. It covers several elections.
	recordTimeout = 30 * time.Second
	// runErrorMax is the maximum length of Run.Error, in bytes.
	runErrorMax = 256
)

// Once selects the slot for DoOnce. It needs Per, Cron or Slot.
type Once struct {
	// Per is the period, in whole seconds. Periods are counted from 1970, so days start at 00:00 UTC.
	Per time.Duration
	// Slot is the scheduled time of this run; fractions of a second are ignored. The default is this
	// machine's wall clock, rounded down to the period. A call that is a moment early (at most 2.5 s)
	// belongs to the coming period.
	Slot time.Time
	// Retry starts the slot again if it failed or was interrupted. The job must tolerate repetition.
	Retry bool
	// TimeZone is an IANA name, such as "Europe/London", in which Per and Cron are read instead of UTC.
	TimeZone string
	// OverdueAfter is the time after a start from which the job is reported as overdue; negative for never.
	// By default, a whole period must pass without a run, which does not suit a schedule with gaps.
	OverdueAfter time.Duration
	// Cron is the crontab expression of the scheduler that makes the call, in place of Per. The default slot
	// is then the expression's latest time, so a late call never takes the next one.
	Cron string
}

// DoOnce is like Do, but skips work if this slot or a later one has been started, by any process. It
// returns the latest run, and whether this call ran it. A skip is not an error; its run is zero if the job
// is paused and has never run. The lock must be a single exclusive one.
//
// The wait for the lock ends as soon as the slot is done, and otherwise with the slot or the option
// Wait, but not before 3 s. The call then fails with ErrBusy, unless another caller is running the slot.
// Without Wait, the call outlasts an outage at its start: for up to Per, or else without a limit.
//
// The start is recorded in the key "once/" + name before work is called, so a crash can lose a run, but
// never repeats one. The result is recorded afterwards, also after a panic or a cancellation. A failure
// to record it is only logged. Work whose context has ended may have returned early, so it has failed even
// if it returns nil.
func (l *Lock) DoOnce(ctx context.Context, once Once, work func(context.Context, *Locked, Run) error) (run Run, ran bool, err error) {
	job, err := newOnceJob(l, work)
	if err == nil {
		job.trigger, err = once.trigger()
	}
	if err != nil {
		return Run{}, false, err
	}

	held, skipped, err := job.acquire(ctx)
	if err != nil {
		return Run{}, false, err
	}
	if skipped != nil {
		return job.skip(skipped), false, nil
	}

	err = job.runAndRelease(ctx, held)
	return job.run, job.ran, err
}

// LastRun returns the latest run of the job under a single lock, or nil if it has never run.
func (l *Lock) LastRun(ctx context.Context) (*Run, error) {
	name, err := l.single()
	if err != nil {
		return nil, err
	}

	in, out := &wire.InspectJobRequest{Name: name}, &wire.InspectJobResponse{}
	err = l.client.do(ctx, call{method: "/tenure.v1.Jobs/Inspect", in: in, out: out})
	if err != nil || out.GetRun() == nil {
		return nil, withJobAdvice(err, name)
	}
	return new(runOf(out.GetRun())), nil
}

// wallClock returns the time, including what tenuretest has let pass.
func wallClock() time.Time { return time.Now().Add(skip.Total()) }

// trigger returns the settings as an occasion to run the job now.
func (o Once) trigger() (*wire.JobTrigger, error) {
	if o.Per < 0 || o.Per%time.Second != 0 || o.Per == 0 && o.Slot.IsZero() && o.Cron == "" {
		return nil, fmt.Errorf("the period must be a whole number of seconds, at least 1, got %v", o.Per)
	}

	trigger := &wire.JobTrigger{
		UnixMs: wallClock().UnixMilli(), PeriodS: int64(o.Per / time.Second), Cron: o.Cron, TimeZone: o.TimeZone, Retry: o.Retry,
	}
	if !o.Slot.IsZero() {
		trigger.Slot = new(o.Slot.Unix())
	}
	if o.OverdueAfter != 0 {
		trigger.OverdueAfterS = new(roundUp(max(o.OverdueAfter, 0), time.Second))
	}
	return trigger, nil
}

// onceJob is one call of DoOnce, which has a trigger, or one offer to a runner.
type onceJob struct {
	lock    *Lock
	name    string
	trigger *wire.JobTrigger
	offer   *wire.JobOffer
	work    func(context.Context, *Locked, Run) error

	// run is the latest run, this call's or another's; ran tells that work was called.
	run Run
	ran bool
}

func newOnceJob(lock *Lock, work func(context.Context, *Locked, Run) error) (*onceJob, error) {
	name, err := lock.single()
	if err != nil {
		return nil, err
	}
	if mode := lock.specs[0].GetMode(); mode != wire.LockMode_LOCK_MODE_EXCLUSIVE {
		return nil, fmt.Errorf("the job %s needs an exclusive lock; remove Shared and Permits", name)
	}
	if work == nil {
		return nil, fmt.Errorf("the function for %s is nil", name)
	}
	return &onceJob{lock: lock, name: name, work: work}, nil
}

// decision is a response of Check or Start that rules the slot out.
type decision interface {
	GetRun() *wire.JobRun
	GetWarning() string
}

// skip logs the server's warning, and returns the run because of which the slot is skipped.
func (j *onceJob) skip(response decision) Run {
	j.logWarning(response)
	return runOf(response.GetRun())
}

func (j *onceJob) logWarning(response interface{ GetWarning() string }) {
	if warning := response.GetWarning(); warning != "" {
		j.lock.client.log(slog.LevelWarn, warning, "name", j.name)
	}
}

func (j *onceJob) runAndRelease(ctx context.Context, held *Locked) error {
	return held.keepDuring(ctx, func(ctx context.Context) error { return j.runUnder(ctx, held) })
}

// runUnder records the start, calls work and records its result, unless the slot is done.
func (j *onceJob) runUnder(ctx context.Context, held *Locked) error {
	response, err := j.start(ctx, held)
	if err != nil {
		// The start may have been recorded. If not, this fails, and the slot stays available.
		_ = j.finish(ctx, held, notStarted(err))
		return err
	}
	if !response.GetStarted() {
		j.run = j.skip(response)
		return nil
	}

	j.run = runOf(response.GetRun())
	failure := errors.New("the function called runtime.Goexit")
	defer func() {
		if value := recover(); value != nil {
			failure = fmt.Errorf("panic: %v", value)
			defer panic(value)
		}
		if err := j.finish(ctx, held, failure); err != nil {
			held.client.log(slog.LevelWarn, "cannot record the result of the job", "name", j.name, "error", err)
		}
	}()

	// This process may have been paused since the start was recorded.
	if err := cmp.Or(held.loss(), context.Cause(ctx)); err != nil {
		failure = notStarted(err)
		return err
	}

	j.ran = true
	failure = held.supervise(ctx, func(workCtx context.Context) error {
		return cmp.Or(j.work(workCtx, held, j.run), ctx.Err())
	})

	// A leader's context passes its request to stop on before the grace period ends.
	if held.client.life.Err() != nil || context.Cause(ctx) == errClosing {
		failure = withClosing(failure)
	}
	return failure
}

func notStarted(cause error) error { return fmt.Errorf("the job was not started: %w", cause) }

// withClosing returns the error of a job that Shutdown or Close has asked to stop. It keeps the job's own error.
func withClosing(err error) error {
	switch {
	case err == nil:
		return errClosing
	case errors.Is(err, ErrClosed):
		return err
	}
	return fmt.Errorf("%w: %w", errClosing, err)
}

// start records the start of the slot, unless it is done. Close does not interrupt this, which could use up
// the slot without running it.
func (j *onceJob) start(ctx context.Context, held *Locked) (*wire.StartJobResponse, error) {
	ctx, cancel := either(ctx, held.acquisition.life)
	defer cancel()

	in := &wire.StartJobRequest{
		Name: j.name, Trigger: j.trigger, Token: held.Token(), Host: processLabels()["host"], Pid: int64(os.Getpid()),
	}
	if j.offer != nil {
		in.Offer, in.UnixMs = j.offer, wallClock().UnixMilli()
	}
	out := &wire.StartJobResponse{}
	return out, j.record(ctx, held, call{method: "/tenure.v1.Jobs/Start", in: in, out: out})
}

// finish records the result. The job's run shows it even if that fails.
func (j *onceJob) finish(ctx context.Context, held *Locked, failure error) error {
	limit := max(held.client.timeout, min(held.Remaining(), recordTimeout))
	if held.loss() != nil {
		// The guard may still hold, but the caller should learn of the loss soon.
		limit = min(limit, max(lostWait, min(held.acquisition.session.atServer(), attemptTimeout)))
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
	defer cancel()

	in, out := &wire.FinishJobRequest{Name: j.name, Token: held.Token()}, &wire.FinishJobResponse{}
	state := RunSucceeded
	if failure != nil {
		text := strings.ToValidUTF8(fmt.Sprint(failure), "?")
		// The cut may split a character.
		state, in.Error = RunFailed, new(strings.ToValidUTF8(text[:min(len(text), runErrorMax)], ""))
	}

	err := j.record(ctx, held, call{method: "/tenure.v1.Jobs/Finish", in: in, out: out})
	if err == nil {
		j.run = runOf(out.GetRun())
	} else if j.run.State == RunStarted {
		j.run.State, j.run.Finished, j.run.Error = state, wallClock(), in.GetError()
	}
	return err
}

// record repeats a request until a member responds. Its token makes late copies harmless.
func (j *onceJob) record(ctx context.Context, held *Locked, request call) error {
	// The release waits for the result, so this must not queue behind other calls either.
	request.cleanup, request.cluster = true, held.acquisition.session.cluster
	return withJobAdvice(despiteOutage(ctx, func() error { return held.client.do(ctx, request) }), j.name)
}

// withJobAdvice names the permissions that a refused call needs, as the server's message does not.
func withJobAdvice(err error, name string) error {
	if refusedAs(err, codes.PermissionDenied) {
		return fmt.Errorf("%w; a job needs its lock, and read and write permission for the key once/%s", err, name)
	}
	return err
}
