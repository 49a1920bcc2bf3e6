package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"
)

const (
	// checkEvery is the time between two checks, unless the instance has its own.
	checkEvery = 5 * time.Second
	// checkTimeout is the time after which a check without a result has failed.
	checkTimeout = 2 * time.Second
	// checkFailures is the number of checks that must fail in a row before the instance is sent no
	// more work.
	checkFailures = 3
	// noteMax is the maximum length of a note about a check's result, in characters.
	noteMax = 200
)

var errCheckTimeout = fmt.Errorf("no response in %v", checkTimeout)

// describeFailedCheck returns the note about a check's error. Every reader of the service sees it,
// so it has only the error's type: the text may contain a secret.
func describeFailedCheck(err error) string {
	if errors.Is(err, errCheckTimeout) {
		return errCheckTimeout.Error()
	}
	return fmt.Sprintf("the check failed: %T", err)
}

// check calls a function again and again until the context ends, and reports changes of the
// instance's health and of the reason for a failure. A call that hangs is not repeated before it has ended.
func (r *Registered) check(ctx context.Context, ask func(context.Context) error, every time.Duration) {
	if every <= 0 {
		every = checkEvery
	}
	reported, failures, isRunning := Starting, 0, false
	var reportedNote string
	var ended <-chan error
	for {
		next := now().after(every)
		if !isRunning {
			isRunning = true
			ended = isolated(func() error {
				bounded, cancel := context.WithTimeout(ctx, checkTimeout)
				defer cancel()
				return ask(bounded)
			})
		}
		var err error
		select {
		case err = <-ended:
			isRunning = false
		case <-time.After(checkTimeout):
			err = errCheckTimeout
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return
		}
		health, note := Passing, ""
		if err == nil {
			failures = 0
		} else {
			failures++
			health, note = Critical, describeFailedCheck(err)
		}
		isConfirmed := failures == 0 || failures >= checkFailures
		if isConfirmed && (health != reported || note != reportedNote) {
			reported, reportedNote = health, note
			r.SetHealth(health, string([]rune(note)[:min(noteMax, len([]rune(note)))]))
			if err != nil {
				r.client.log(slog.LevelWarn, "health check failed", "error", err)
			}
		}
		if !sleep(ctx, next.until()) {
			return
		}
	}
}
