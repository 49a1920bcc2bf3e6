// Scheduled jobs, without time zones, crontab expressions, and the server's tolerance and checks for wrong clocks.

package tenuretest

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"example.org/tenure.git/clients/go/internal/skip"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

var errStaleToken = refusal(codes.FailedPrecondition, "STALE_TOKEN", "the token does not hold the lock")

func unixMs() int64 { return time.Now().Add(skip.Total()).UnixMilli() }

// Trigger requests one manual run of a job, and returns at once. The run starts as soon as a client serves
// the job and its lock is free. This server ignores schedules, so Serve runs a job only after Trigger.
func (s *Server) Trigger(name string) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.manualRuns[name]++
	s.notify()
}

// serveJob makes an offer after each change, while a manual run is pending and the lock is free.
func (s *Server) serveJob(ctx context.Context, in *wire.ServeJobRequest, send func(proto.Message) error) error {
	if in.GetSchedule().GetCron() == "" {
		return status.Error(codes.InvalidArgument, "a schedule needs a crontab expression")
	}

	var seen chan struct{}
	isDue := func() bool {
		hasChanged := seen != s.changed
		seen = s.changed
		return hasChanged && s.manualRuns[in.GetName()] > 0 && len(s.queue(s.locks, in.GetName()).holders) == 0
	}
	for s.untilChange(ctx, send, &wire.ServeJobResponse{}, isDue) {
		if err := send(&wire.ServeJobResponse{Offer: &wire.JobOffer{UnixMs: unixMs()}}); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// decide returns the slot of a trigger, and whether it is due.
func (s *Server) decide(name string, trigger *wire.JobTrigger) (*wire.CheckJobResponse, error) {
	if zone := trigger.GetTimeZone(); zone != "" && zone != "UTC" {
		return nil, status.Errorf(codes.Unimplemented, "the test server has no time zones, got %q; use UTC or a real server", zone)
	}
	if trigger.GetCron() != "" && trigger.Slot == nil {
		return nil, status.Error(codes.Unimplemented, "the test server does not read crontab expressions; also set Slot, or use a real server")
	}

	last := s.runs[name]
	period := trigger.GetPeriodS()
	out := &wire.CheckJobResponse{Slot: trigger.GetSlot(), Run: last}
	if period > 0 {
		if trigger.Slot == nil {
			out.Slot = trigger.GetUnixMs() / 1000 / period * period
		}
		out.SlotEnd = out.Slot + period
	}

	switch {
	case last == nil || last.GetSlot() < out.Slot:
		out.Outcome = wire.CheckJobResponse_DUE
	case last.GetSlot() > out.Slot || !trigger.GetRetry() || last.GetState() == wire.JobRun_SUCCEEDED:
		out.Outcome = wire.CheckJobResponse_DONE
	case last.GetState() == wire.JobRun_RUNNING && s.isHeld(name, last.GetToken()):
		out.Outcome = wire.CheckJobResponse_RUNNING
	default:
		out.Outcome = wire.CheckJobResponse_DUE
	}
	return out, nil
}

func (s *Server) checkJob(in *wire.CheckJobRequest) (proto.Message, error) {
	return s.decide(in.GetName(), in.GetTrigger())
}

func (s *Server) startJob(in *wire.StartJobRequest) (proto.Message, error) {
	if !s.isHeld(in.GetName(), in.GetToken()) {
		return nil, errStaleToken
	}
	decision, err := s.decide(in.GetName(), in.GetTrigger())
	if err != nil {
		return nil, err
	}

	isManual := in.GetOffer() != nil
	if isManual {
		decision.Slot, decision.Outcome = unixMs()/1000, wire.CheckJobResponse_DONE
		if s.manualRuns[in.GetName()] > 0 {
			decision.Outcome = wire.CheckJobResponse_DUE
		}
	}

	last := decision.GetRun()
	if isRepeated := last.GetToken() == in.GetToken(); isRepeated || decision.GetOutcome() != wire.CheckJobResponse_DUE {
		return &wire.StartJobResponse{Started: isRepeated && last.GetState() == wire.JobRun_RUNNING, Run: last}, nil
	}

	run := &wire.JobRun{
		State: wire.JobRun_RUNNING, Slot: decision.GetSlot(), PeriodS: in.GetTrigger().GetPeriodS(),
		Host: in.GetHost(), Pid: in.GetPid(), Token: in.GetToken(), Attempt: 1,
		StartedUnixMs: unixMs(), LastSuccessUnixMs: new(last.GetLastSuccessUnixMs()),
		Manual: isManual, Cron: in.GetTrigger().GetCron(),
	}
	if isManual {
		s.manualRuns[in.GetName()]--
	} else if last.GetSlot() == run.GetSlot() {
		run.Attempt += last.GetAttempt()
	}
	s.runs[in.GetName()] = run
	return &wire.StartJobResponse{Started: true, Run: run}, nil
}

func (s *Server) finishJob(in *wire.FinishJobRequest) (proto.Message, error) {
	// A response may still be reading the stored run.
	run := proto.CloneOf(s.runs[in.GetName()])
	switch {
	case run.GetToken() != in.GetToken():
		return nil, status.Errorf(codes.NotFound, "job %q has no run with token %d", in.GetName(), in.GetToken())
	case run.GetState() != wire.JobRun_RUNNING:
		return &wire.FinishJobResponse{Run: run}, nil
	case !s.isHeld(in.GetName(), in.GetToken()):
		return nil, errStaleToken
	}

	run.State, run.FinishedUnixMs, run.Error = wire.JobRun_FAILED, new(unixMs()), in.GetError()
	if in.Error == nil {
		run.State, run.LastSuccessUnixMs = wire.JobRun_SUCCEEDED, run.FinishedUnixMs
	}
	s.runs[in.GetName()] = run
	return &wire.FinishJobResponse{Run: run}, nil
}

func (s *Server) inspectJob(in *wire.InspectJobRequest) (proto.Message, error) {
	return &wire.InspectJobResponse{Run: s.runs[in.GetName()]}, nil
}
