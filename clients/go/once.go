// Jobs that start at most once per period, however many processes are scheduled to run them.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"time"

	"google.golang.org/grpc/codes"

	"example.org/tenure.git/clients/go/internal/skip"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const (
	// onceWaitMin is the shortest wait for the lock. Callers usually arrive in the same second, and the
	// one that got the lock needs a moment to record its start.
	onceWaitMin = 3 * time.Second
	// recordTimeout is how long a holder tries to record a result. It covers several elections.
	recordTimeout = 30 * time.Second
)

// Once selects the slot for DoOnce. It needs Per, Slot or both.
type Once struct {
	// Per is the period, in whole seconds. Periods are counted from 1970, so days start at 00:00 UTC.
	Per time.Duration
	// Slot is the scheduled time of this run; fractions of a second are ignored. The default is this
	// machine's wall clock, rounded down to the period. A call that is a moment early (at most 2.5 s)
	// belongs to the coming period.
	Slot time.Time
	// Retry starts the slot again if it failed or was interrupted. The job must tolerate repetition.
	Retry bool
	// TimeZone is an IANA name, such as "Europe/London", to align periods to instead of UTC. On a system
	// without a time zone database, import time/tzdata.
	TimeZone string
	// OverdueAfter is the time after a start from which the job is reported as overdue; negative for never.
	// By default, a whole period must pass without a run, which does not suit a schedule with gaps.
	OverdueAfter time.Duration

	// shift is added to the wall clock. Only tests set it.
	shift time.Duration
}

// DoOnce is like Do, but skips work if this slot or a later one has been started, by any process. It
// returns the latest run, and whether this call ran it. A skip is not an error. The lock must be a single
// exclusive one.
//
// The wait for the lock ends as soon as the slot is done, and otherwise with the period or the option
// Wait, but not before 3 s. The call then fails with ErrBusy, unless another caller is running the slot.
//
// The start is recorded in the key "once/" + name before work is called, so a crash can lose a run, but
// never repeats one. The result is recorded afterwards, also after a panic or a cancellation. A failure
// to record it is only logged. Work whose context has ended may have returned early, so it has failed even
// if it returns nil.
func (l *Lock) DoOnce(ctx context.Context, once Once, work func(context.Context, *Locked, Run) error) (run Run, ran bool, err error) {
	job, err := newOnceJob(l, once, work)
	if err != nil {
		return Run{}, false, err
	}

	held, skipped, err := job.acquire(ctx)
	if err != nil {
		return Run{}, false, err
	}
	if skipped != nil {
		job.noteSkip(ctx, *skipped)
		return *skipped, false, job.checkSkip(*skipped)
	}

	err = held.keepDuring(ctx, func(ctx context.Context) error { return job.runUnder(ctx, held) })
	return job.run, job.ran, err
}

// LastRun returns the latest run of the job under a single lock, or nil if it has never run.
func (l *Lock) LastRun(ctx context.Context) (*Run, error) {
	name, err := l.single()
	if err != nil {
		return nil, err
	}

	stored, err := l.client.KV().Get(ctx, onceKey(name))
	if err != nil {
		return nil, recordError("read", onceKey(name), err)
	}
	return decodeRun(stored)
}

func onceKey(name string) string { return "once/" + name }

// now reads the wall clock, including the time that tenuretest has let pass.
func (o Once) now() time.Time {
	return time.UnixMilli(time.Now().Add(skip.Total() + o.shift).UnixMilli())
}

// onceJob is one call of DoOnce.
type onceJob struct {
	lock *Lock
	key  string
	once Once
	work func(context.Context, *Locked, Run) error

	triggered, slot, slotEnd time.Time

	// run is the latest run, this call's or another's; ran tells that work was called.
	run Run
	ran bool
	// claim is the run whose start may have been written; claimed is the key once that is confirmed.
	claim   *Run
	claimed *Pair
}

func newOnceJob(lock *Lock, once Once, work func(context.Context, *Locked, Run) error) (*onceJob, error) {
	name, err := lock.single()
	if err != nil {
		return nil, err
	}
	if mode := lock.specs[0].GetMode(); mode != wire.LockMode_LOCK_MODE_EXCLUSIVE {
		return nil, fmt.Errorf("running %s once per period needs an exclusive lock; remove Shared and Permits", name)
	}
	if work == nil {
		return nil, fmt.Errorf("the function for %s is nil", name)
	}

	if once.TimeZone == "UTC" {
		once.TimeZone = ""
	}
	job := &onceJob{lock: lock, key: onceKey(name), once: once, work: work, triggered: once.now()}
	job.slot, job.slotEnd, err = once.slotAt(job.triggered)
	return job, err
}

// noteSkip tells the server of a trigger long after that of the slot's run, which may have been started
// by hand. The skip stands even if that fails.
func (j *onceJob) noteSkip(ctx context.Context, run Run) {
	if j.once.Slot.IsZero() && j.triggered.Sub(run.Triggered) > 30*time.Minute {
		trigger := &wire.JobTrigger{UnixMs: j.triggered.UnixMilli(), PeriodS: int64(j.once.Per.Seconds()), TimeZone: j.once.TimeZone}
		in := &wire.CheckJobRequest{Name: j.lock.specs[0].GetName(), Trigger: trigger}
		_ = j.lock.client.do(ctx, call{method: "/tenure.v1.Jobs/Check", in: in, out: &wire.CheckJobResponse{}})
	}
}

// runUnder records the start, calls work and records its result, unless the slot is done.
func (j *onceJob) runUnder(ctx context.Context, held *Locked) (err error) {
	failure := errors.New("the function called runtime.Goexit")
	defer func() {
		if value := recover(); value != nil {
			failure = fmt.Errorf("panic: %v", value)
			defer panic(value)
		}
		j.finish(ctx, held, failure)
	}()

	// Close does not interrupt this, which could use up the slot without running it.
	starting, cancel := either(ctx, held.acquisition.life)
	defer cancel()
	err = j.start(starting, held)
	if err == nil && j.claimed != nil {
		// This process may have been paused since the write.
		err = cmp.Or(held.loss(), context.Cause(ctx))
	}
	if err != nil || j.claimed == nil {
		failure = fmt.Errorf("the job was not started: %w", err)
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

// start records the start of the slot and sets claimed, unless the slot is done.
func (j *onceJob) start(ctx context.Context, held *Locked) error {
	stored, err := despiteOutage(ctx, func() (*Pair, error) { return held.KV().Get(ctx, j.key) })
	if err != nil {
		return recordError("read", j.key, err)
	}

	// This repeats only if a client without the lock has changed the key, for example to reset the job.
	for {
		last, err := decodeRun(stored)
		if err != nil {
			return err
		}
		if j.isDone(last) {
			j.run = *last
			return j.checkSkip(*last)
		}
		if err := j.checkClock(ctx, held); err != nil {
			return err
		}

		j.claim = j.runAfter(last, held.Token())
		if stored, err = j.replace(ctx, held, stored, *j.claim); err != nil {
			return err
		}
		if stores(stored, *j.claim) {
			j.run, j.claimed = *j.claim, stored
			return nil
		}
		j.claim = nil
	}
}

// runAfter returns the record of this call's start.
func (j *onceJob) runAfter(last *Run, token int64) *Run {
	run := &Run{
		Slot: j.slot, Period: j.once.Per, Host: processLabels()["host"], PID: int64(os.Getpid()),
		Token: token, Attempt: 1, State: RunStarted, Started: j.once.now(), Triggered: j.triggered,
		TimeZone: j.once.TimeZone, OverdueAfter: decodeOverdueAfter(encodeOverdueAfter(j.once.OverdueAfter)),
	}
	if last != nil {
		run.LastSuccess = last.LastSuccess
		run.FollowsFailure = last.State != RunSucceeded
	}
	if j.isAttemptedBy(last) {
		run.Attempt = min(last.Attempt, math.MaxInt64-1) + 1
	}
	return run
}

// checkClock refuses a slot that is far in the future, because its record would block all runs until then.
func (j *onceJob) checkClock(ctx context.Context, held *Locked) error {
	info, err := despiteOutage(ctx, func() (*LockInfo, error) { return j.lock.Inspect(ctx) })
	if err != nil {
		return err
	}
	if len(info.Holders) != 1 || info.Holders[0].Token != held.Token() {
		return errStaleGuard
	}

	// The slot was chosen before the grant, so the time since then does not matter.
	server := info.Holders[0].Since
	if lead := max(j.once.Per, slotSkewMin); j.slot.After(server.Add(lead)) {
		text := fmt.Sprintf("the slot %s is more than %v ahead of the server's clock, %s; correct the clock or the slot",
			j.slot.UTC().Format(time.RFC3339), lead, server.UTC().Format(time.RFC3339))
		return &RefusedError{Code: codes.FailedPrecondition, Reason: "SLOT_IN_FUTURE", Text: text}
	}
	return nil
}

// finish records the result if the start was recorded, and logs a failure to do so.
func (j *onceJob) finish(ctx context.Context, held *Locked, failure error) {
	if j.claim == nil {
		return
	}

	limit := max(held.client.timeout, min(held.Remaining(), recordTimeout))
	if held.loss() != nil {
		// The guard may still hold, but the caller should learn of the loss soon.
		limit = min(limit, max(lostWait, min(held.acquisition.session.atServer(), attemptTimeout)))
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), limit)
	defer cancel()

	stored := j.claimed
	if stored == nil {
		// The write was interrupted. If it was not executed, the slot must stay available.
		if stored, _ = held.KV().Get(ctx, j.key); !stores(stored, *j.claim) {
			return
		}
	}

	j.run = j.claim.finished(j.once.now(), failure)
	stored, err := j.replace(ctx, held, stored, j.run)
	if err == nil && !stores(stored, j.run) {
		err = errors.New("another client has changed the key")
	}
	if err != nil {
		held.client.log(slog.LevelWarn, "cannot record the result of the job", "key", j.key, "error", err)
	}
}

var errStaleGuard = fmt.Errorf("%w: the guard does not hold: the grant has ended", ErrStale)

// replace writes a run under the guard if the key has not changed, and returns the key afterwards. The
// condition makes late copies harmless, so the request is repeated until a member responds.
func (j *onceJob) replace(ctx context.Context, held *Locked, previous *Pair, run Run) (*Pair, error) {
	inner, err := Txn{
		If:   []Condition{RevisionIs(j.key, Equal, cmp.Or(previous, &Pair{}).Revision)},
		Then: []Op{OpPut(j.key, run.encode()), OpGet(j.key)},
		Else: []Op{OpGet(j.key)},
	}.request()
	if err != nil {
		return nil, err
	}
	in := &etcd.TxnRequest{Compare: held.compares(), Success: []*etcd.RequestOp{{Request: &etcd.RequestOp_RequestTxn{RequestTxn: inner}}}}
	out := &etcd.TxnResponse{}

	// The release waits for the result, so this must not queue behind other calls either.
	request := call{method: "/etcdserverpb.KV/Txn", in: in, out: out, cleanup: true, cluster: held.acquisition.session.cluster}
	_, err = despiteOutage(ctx, func() (any, error) { return nil, held.client.do(ctx, request) })
	if err != nil {
		return nil, recordError("write", j.key, err)
	}
	if !out.GetSucceeded() {
		return nil, errStaleGuard
	}

	for _, result := range resultOf(out.GetResponses()[0].GetResponseTxn(), out.GetHeader()).Results {
		if len(result.Pairs) > 0 {
			return &result.Pairs[0], nil
		}
	}
	return nil, nil
}

// despiteOutage repeats a call until a member responds or the context ends.
func despiteOutage[T any](ctx context.Context, try func() (T, error)) (T, error) {
	result, err := try()
	for isOutage(err) && sleep(ctx, outagePause) {
		result, err = try()
	}
	if err != nil {
		err = cmp.Or(context.Cause(ctx), err)
	}
	return result, err
}

// stores reports whether a key has exactly this run. The token in it tells this call's from all others.
func stores(stored *Pair, run Run) bool { return stored != nil && string(stored.Value) == run.encode() }

// recordError adds the key to the error of a call, as the server's message does not name it.
func recordError(verb, key string, err error) error {
	if refused, ok := errors.AsType[*RefusedError](err); ok && refused.Code == codes.PermissionDenied {
		return fmt.Errorf("cannot %s %s: %w; the user needs read and write permission for this key", verb, key, err)
	}
	return fmt.Errorf("cannot %s %s: %w", verb, key, err)
}
