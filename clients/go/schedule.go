// Jobs whose schedule the cluster stores. The server offers due work to one runner at a time, so the
// client has no rule about time.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime/debug"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// runnerHeartbeatFactor is the ratio of a runner's 30 s between heartbeats to the 10 s of other streams.
const runnerHeartbeatFactor = 3

// Schedule sets the times at which Serve runs a job.
type Schedule struct {
	// Cron is a crontab expression, such as "30 6 * * mon-fri" or "@daily". With six fields, the first is
	// the second. It is required.
	Cron string
	// TimeZone is an IANA name, such as "Europe/London". The default is UTC.
	TimeZone string
	// StartWithin is the time after which a slot that has not started is missed, rounded up to seconds. By
	// default, a slot stays due until the next one.
	StartWithin time.Duration
	// Retries is the number of times that a failed or interrupted slot is started again, on any runner,
	// until the next slot. The job must then tolerate repetition.
	Retries uint32
}

// Serve declares the job's schedule, and calls work as DoOnce does for each run that this process gets.
// Any number of processes may serve a job. The option Wait has no effect.
//
// Serve outlasts outages, a recovery and a full store. It only logs errors and panics of work, and the loss
// of the lock. It fails if the schedule is invalid, or a login or permission is refused.
//
// Cancelling the context ends the call, and also the context of a run in progress. Shutdown gives that run
// its grace period, and Serve then returns ErrClosed.
func (l *Lock) Serve(ctx context.Context, schedule Schedule, work func(context.Context, *Locked, Run) error) error {
	unqueued := *l
	unqueued.wait = 0
	job, err := newOnceJob(&unqueued, work)
	if err != nil {
		return err
	}

	r := &runner{client: l.client, job: *job, offers: make(chan *wire.JobOffer, 1), schedule: &wire.JobSchedule{
		Cron: schedule.Cron, TimeZone: schedule.TimeZone,
		StartWithinS: roundUp(schedule.StartWithin, time.Second), Retries: schedule.Retries,
	}}
	err = r.serve(ctx)
	if ctx.Err() == nil && l.client.admitting.Err() == nil {
		l.client.log(slog.LevelError, "no longer serving the job", "name", job.name, "error", err)
	}
	return err
}

// runner is one call of Serve.
type runner struct {
	client *Client
	// job is copied for each offer.
	job      onceJob
	schedule *wire.JobSchedule
	// offers holds the latest offer that has not been tried.
	offers chan *wire.JobOffer
	// declaredIn is the cluster that has stored the schedule, or 0. Only the stream's goroutine uses it.
	declaredIn uint64
}

// serve runs the offered work. Another goroutine reads the stream, which is therefore also reopened during a run.
func (r *runner) serve(ctx context.Context) error {
	waiting, stop := either(ctx, r.client.admitting)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- r.listen(waiting) }()

	for {
		select {
		case err := <-ended:
			return withJobAdvice(err, r.job.name)
		case offer := <-r.offers:
			if waiting.Err() != nil {
				continue
			}
			if err := r.try(ctx, offer); err != nil {
				return err
			}
		}
	}
}

// listen receives offers until the context ends, or there is an error that neither time nor an upgrade repairs.
func (r *runner) listen(ctx context.Context) error {
	var loggedRefusal string
	for ctx.Err() == nil {
		err := stream[wire.ServeJobResponse]{
			method: "/tenure.v1.Jobs/Serve", cluster: r.client.pin.get(), request: r.request, handle: r.handle,
			idleInterval: runnerHeartbeatFactor * r.client.idleInterval,
			// The server sees from declaredIn that it is another cluster.
			restart: func() {},
		}.follow(ctx, r.client)

		switch {
		case err == nil || ctx.Err() != nil:
			loggedRefusal = ""
			continue
		case refusedAs(err, codes.InvalidArgument), isDenied(err, true), r.client.isMisconfigured(err), r.client.pin.strandedError() != nil:
			return err
		case refusedAs(err, codes.Unimplemented):
			err = fmt.Errorf("the member has no schedules; upgrade the cluster: %w", err)
		}

		if err.Error() != loggedRefusal {
			loggedRefusal = err.Error()
			r.client.log(slog.LevelWarn, "cannot wait for the job's slots; retrying", "name", r.job.name, "error", err)
		}
		sleep(ctx, setbackPauseMax)
	}
	return context.Cause(ctx)
}

func (r *runner) request() (proto.Message, error) {
	return &wire.ServeJobRequest{
		Name: r.job.name, Schedule: r.schedule, DeclaredIn: r.declaredIn,
		UnixMs: wallClock().UnixMilli(), Host: processLabels()["host"], Pid: int64(os.Getpid()),
	}, nil
}

func (r *runner) handle(response *wire.ServeJobResponse) error {
	r.declaredIn = cmp.Or(response.GetDeclaredIn(), r.declaredIn)
	r.job.logWarning(response)

	if offer := response.GetOffer(); offer != nil {
		select {
		case <-r.offers:
		default:
		}
		r.offers <- offer
	}
	if response.GetLast() {
		return errStop
	}
	return nil
}

// try runs the offered work if the lock is free. It returns a refused login or permission, and logs other errors.
func (r *runner) try(ctx context.Context, offer *wire.JobOffer) error {
	job := r.job
	job.offer = offer
	err := <-isolated(func() (err error) {
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("panic: %v\n%s", value, debug.Stack())
			}
		}()

		held, err := job.lock.acquire(ctx)
		if err != nil {
			return err
		}
		return job.runAndRelease(ctx, held)
	})

	switch {
	case err == nil:
	case job.ran:
		r.client.log(slog.LevelWarn, "the job has failed", "name", job.name, "error", err)
	case isDenied(err, true):
		return err
	case !errors.Is(err, ErrBusy) && !errors.Is(err, ErrClosed) && ctx.Err() == nil:
		r.client.log(slog.LevelWarn, "cannot start the job", "name", job.name, "error", err)
	}
	return nil
}
