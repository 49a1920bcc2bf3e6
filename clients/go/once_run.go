// The latest run of a scheduled job.

package tenure

import (
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// RunState is the recorded state of a run.
type RunState string

const (
	// RunStarted means that no result is recorded. The job is running if its token still holds the
	// lock; otherwise it was interrupted.
	RunStarted RunState = "started"
	// RunSucceeded means that the job ended without an error.
	RunSucceeded RunState = "succeeded"
	// RunFailed means that the job ended with an error.
	RunFailed RunState = "failed"
)

// Run is one run of a scheduled job.
type Run struct {
	// Slot is the scheduled time that identifies the run.
	Slot time.Time
	// Period is 0 if the run had only an expression or an explicit slot.
	Period time.Duration
	Host   string
	PID    int64
	Token  int64
	// Attempt counts the starts of this slot, from 1.
	Attempt int64
	State   RunState
	// Started and Finished are read from the server's clock. Finished is zero until there is a result.
	Started, Finished time.Time
	// ExitCode is nil unless the command line recorded the result.
	ExitCode *int64
	// Error has the first 256 bytes of the error of a job that a library ran.
	Error string
	// Triggered is the time of the call.
	Triggered time.Time
	// TimeZone and OverdueAfter are the settings of Once.
	TimeZone     string
	OverdueAfter time.Duration
	// LastSuccess is the end of the job's latest successful run, or zero if none is known.
	LastSuccess time.Time
	// FollowsFailure tells that the previous run failed or was interrupted.
	FollowsFailure bool
	// Manual tells that the run was requested with `tenure job trigger`.
	Manual bool
	// Cron is the crontab expression under which the run was started, if there was one.
	Cron string
}

func runOf(run *wire.JobRun) Run {
	if run == nil {
		return Run{}
	}

	state := RunStarted
	switch run.GetState() {
	case wire.JobRun_SUCCEEDED:
		state = RunSucceeded
	case wire.JobRun_FAILED:
		state = RunFailed
	}

	// The server's 0 means never.
	overdueAfter := time.Duration(run.GetOverdueAfterS()) * time.Second
	if run.OverdueAfterS != nil && overdueAfter == 0 {
		overdueAfter = -1
	}

	return Run{
		Slot: time.Unix(run.GetSlot(), 0), Period: time.Duration(run.GetPeriodS()) * time.Second,
		Host: run.GetHost(), PID: run.GetPid(), Token: run.GetToken(), Attempt: run.GetAttempt(), State: state,
		Started: time.UnixMilli(run.GetStartedUnixMs()), Finished: optionalTime(run.GetFinishedUnixMs()),
		ExitCode: run.ExitCode, Error: run.GetError(), TimeZone: run.GetTimeZone(),
		Triggered: optionalTime(run.GetTriggerUnixMs()), OverdueAfter: overdueAfter,
		LastSuccess: optionalTime(run.GetLastSuccessUnixMs()), FollowsFailure: run.GetFollowsFailure(),
		Manual: run.GetManual(), Cron: run.GetCron(),
	}
}

func optionalTime(unixMs int64) time.Time {
	if unixMs == 0 {
		return time.Time{}
	}
	return time.UnixMilli(unixMs)
}
