// The record of a scheduled job's latest run. The command line and all libraries share its format.

package tenure

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"google.golang.org/grpc/codes"
)

// runErrorMax is the maximum length of Run.Error, in bytes.
const runErrorMax = 256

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
	// Period is 0 if the run had an explicit slot and no period.
	Period time.Duration
	Host   string
	PID    int64
	Token  int64
	// Attempt counts the starts of this slot, from 1.
	Attempt int64
	State   RunState
	// Started and Finished are read from the clock of Host. Finished is zero until there is a result.
	Started, Finished time.Time
	// ExitCode is nil unless the command line recorded the result.
	ExitCode *int64
	// Error has the first 256 bytes of the error of a job that a library ran.
	Error string
	// Triggered is the time of the call. Version 0.2.0 does not record it.
	Triggered time.Time
	// TimeZone and OverdueAfter are the settings of Once.
	TimeZone     string
	OverdueAfter time.Duration
	// LastSuccess is the end of the job's latest successful run, or zero if none is known.
	LastSuccess time.Time
	// FollowsFailure tells that the previous run failed or was interrupted.
	FollowsFailure bool
}

// runRecord is the stored form of a Run.
type runRecord struct {
	Slot     *int64   `json:"slot"`
	Period   int64    `json:"period_s"`
	Host     string   `json:"host"`
	PID      int64    `json:"pid"`
	Token    int64    `json:"token"`
	Attempt  int64    `json:"attempt"`
	Started  int64    `json:"started_unix_ms"`
	State    RunState `json:"state"`
	Finished int64    `json:"finished_unix_ms,omitempty"`
	ExitCode *int64   `json:"exit_code,omitempty"`
	Error    string   `json:"error,omitempty"`

	Triggered      int64  `json:"trigger_unix_ms,omitempty"`
	TimeZone       string `json:"time_zone,omitempty"`
	OverdueAfter   *int64 `json:"overdue_after_s,omitempty"`
	LastSuccess    int64  `json:"last_success_unix_ms,omitempty"`
	FollowsFailure bool   `json:"follows_failure,omitempty"`
}

var nullableRunFields = []string{
	"finished_unix_ms", "exit_code", "error", "trigger_unix_ms", "time_zone", "overdue_after_s", "last_success_unix_ms",
}

// decode matches names exactly and refuses invalid UTF-8 and a misplaced null, as the other clients do.
// json.Unmarshal alone would do neither.
func (r *runRecord) decode(value []byte) error {
	if !utf8.Valid(value) {
		return errors.New("invalid UTF-8")
	}
	var stored map[string]json.RawMessage
	if err := json.Unmarshal(value, &stored); err != nil {
		return err
	}

	fields := map[string]any{
		"slot": &r.Slot, "period_s": &r.Period, "host": &r.Host, "pid": &r.PID, "token": &r.Token,
		"attempt": &r.Attempt, "started_unix_ms": &r.Started, "state": &r.State,
		"finished_unix_ms": &r.Finished, "exit_code": &r.ExitCode, "error": &r.Error,
		"trigger_unix_ms": &r.Triggered, "time_zone": &r.TimeZone, "overdue_after_s": &r.OverdueAfter,
		"last_success_unix_ms": &r.LastSuccess, "follows_failure": &r.FollowsFailure,
	}
	for name, field := range fields {
		raw, found := stored[name]
		if !found {
			continue
		}
		if string(raw) == "null" && !slices.Contains(nullableRunFields, name) {
			return fmt.Errorf("%s cannot be null", name)
		}
		if err := json.Unmarshal(raw, field); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func (r Run) encode() string {
	record := runRecord{
		Slot: new(r.Slot.Unix()), Period: int64(r.Period / time.Second), Host: r.Host, PID: r.PID, Token: r.Token,
		Attempt: r.Attempt, Started: r.Started.UnixMilli(), State: r.State, ExitCode: r.ExitCode, Error: r.Error,
		Finished: encodeRunTime(r.Finished), Triggered: encodeRunTime(r.Triggered), LastSuccess: encodeRunTime(r.LastSuccess),
		TimeZone: r.TimeZone, OverdueAfter: encodeOverdueAfter(r.OverdueAfter), FollowsFailure: r.FollowsFailure,
	}

	// Numbers and strings can always be encoded.
	encoded, _ := json.Marshal(record)
	return string(encoded)
}

// decodeRun returns nil for a missing key.
func decodeRun(pair *Pair) (*Run, error) {
	if pair == nil {
		return nil, nil
	}

	var record runRecord
	err := record.decode(pair.Value)
	switch {
	case err != nil:
	case record.Slot == nil || *record.Slot < 0 || *record.Slot > slotMax:
		err = fmt.Errorf("slot must be between 0 and %d", slotMax)
	case record.State != RunStarted && record.State != RunSucceeded && record.State != RunFailed:
		err = fmt.Errorf("unknown state %.40q", record.State)
	}
	if err != nil {
		text := fmt.Sprintf("cannot decode the value of %s: %v; deleting the key resets the job", pair.Key, err)
		return nil, &RefusedError{Code: codes.FailedPrecondition, Reason: "INVALID_RUN", Text: text}
	}

	run := &Run{
		Slot: time.Unix(*record.Slot, 0), Period: time.Duration(record.Period) * time.Second,
		Host: record.Host, PID: record.PID, Token: record.Token, Attempt: max(record.Attempt, 1),
		State: record.State, Started: time.UnixMilli(record.Started), ExitCode: record.ExitCode, Error: record.Error,
		Finished: decodeRunTime(record.Finished), Triggered: decodeRunTime(record.Triggered),
		LastSuccess: decodeRunTime(record.LastSuccess), TimeZone: record.TimeZone,
		OverdueAfter: decodeOverdueAfter(record.OverdueAfter), FollowsFailure: record.FollowsFailure,
	}
	if run.State == RunSucceeded {
		run.LastSuccess = run.Finished
	}
	return run, nil
}

// finished returns the run with the result of its job.
func (r Run) finished(at time.Time, failure error) Run {
	r.State, r.Finished = RunSucceeded, at
	if failure == nil {
		r.LastSuccess = at
	} else {
		text := strings.ToValidUTF8(fmt.Sprint(failure), "?")
		// The cut may split a character.
		r.State, r.Error = RunFailed, strings.ToValidUTF8(text[:min(len(text), runErrorMax)], "")
	}
	return r
}

// encodeRunTime returns Unix milliseconds, or 0 for a time that is absent.
func encodeRunTime(at time.Time) int64 {
	if at.IsZero() {
		return 0
	}
	return at.UnixMilli()
}

func decodeRunTime(unixMs int64) time.Time {
	if unixMs == 0 {
		return time.Time{}
	}
	return time.UnixMilli(unixMs)
}

// encodeOverdueAfter rounds up to seconds. In the record, the default is absent, and 0 means never.
func encodeOverdueAfter(after time.Duration) *int64 {
	if after == 0 {
		return nil
	}
	return new(int64(max(math.Ceil(after.Seconds()), 0)))
}

func decodeOverdueAfter(seconds *int64) time.Duration {
	switch {
	case seconds == nil:
		return 0
	case *seconds <= 0:
		return -1
	}
	return min(time.Duration(*seconds), math.MaxInt64/time.Second) * time.Second
}
