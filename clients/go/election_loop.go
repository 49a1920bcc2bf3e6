// A candidate that stands for term after term. docs/internals/holder-protocol.md specifies it under
// "Candidates".

package tenure

import (
	"context"
	"errors"
	"log/slog"
	"time"
)

// briefTerm is the length below which Run pauses after a term, because each one costs the cluster writes.
const briefTerm = time.Second

// The range of the pause after a refusal or a failed term.
const (
	setbackPauseMin = time.Second
	setbackPauseMax = 5 * time.Second
)

// Run stands for election again and again, and calls lead for each term as Lead does. It outlasts outages,
// overload, a full quota or queue, and a second cluster among the endpoints. Without WithWait, it also outlasts
// a missing permission, and a refused login if an earlier one has succeeded. After a term of less than a
// second, it pauses for up to a second.
//
// To stop it, cancel the context. An error of lead also ends it, unless that is a LostError, or follows a
// loss or a request to stop or hand over. The process is then no candidate, so it should exit, unless the
// candidate has RetryFailed.
func (e *Election) Run(ctx context.Context, candidate Candidate, lead func(context.Context, *Term) error) error {
	err := e.run(ctx, candidate, lead)
	if ctx.Err() == nil && e.client.admitting.Err() == nil {
		e.client.log(slog.LevelError, "no longer standing", "name", e.name, "error", err)
	}
	return err
}

func (e *Election) run(ctx context.Context, candidate Candidate, lead func(context.Context, *Term) error) error {
	var pauses backoff
	var failurePause time.Duration
	rank := e.newLiveRank(candidate)
	for ctx.Err() == nil {
		term, err := e.winEventually(ctx, candidate, rank)
		if err != nil {
			return err
		}

		elected := now()
		err = term.lead(ctx, lead)
		hasFailed := term.failure != "" && !term.wasLost()
		switch {
		case hasFailed && !isLost(err) && !candidate.RetryFailed, err != nil && errors.Is(err, ctx.Err()):
			return err
		case hasFailed:
			e.client.log(slog.LevelWarn, "the leader's work failed; standing again", "name", e.name, "error", err)
			failurePause = nextSetbackPause(failurePause)
			e.pause(ctx, failurePause)
			continue
		case err != nil && !isLost(err):
			e.client.log(slog.LevelWarn, "the leader's work stopped with an error", "name", e.name, "error", err)
		}

		failurePause = 0
		if elected.elapsed() < briefTerm {
			e.pause(ctx, pauses.pause())
		} else {
			pauses.reset()
		}
	}
	return context.Cause(ctx)
}

// winEventually calls win until it succeeds, or fails in a way that neither time nor an operator repairs.
func (e *Election) winEventually(ctx context.Context, candidate Candidate, rank *liveRank) (*Term, error) {
	var outagePauses backoff
	var refusalPause time.Duration
	var loggedRefusal string
	giveUp := fromNow(e.wait)
	for ctx.Err() == nil {
		term, err := e.win(ctx, candidate, rank, giveUp, true)
		if err == nil || errors.Is(err, ErrClosed) || e.client.isMisconfigured(err) || giveUp.until() == 0 {
			return term, err
		}
		if stranded := e.client.pin.strandedError(); stranded != nil {
			return nil, stranded
		}

		switch {
		case isLost(err) || isOutage(err):
			e.client.log(slog.LevelWarn, "standing again", "name", e.name, "error", err)
			e.pause(ctx, outagePauses.pause())
		case isFull(err) || refusedFor(err, twoClusters) || isDenied(err, e.client.hasLoggedIn.Load()) && giveUp == never:
			if err.Error() != loggedRefusal {
				loggedRefusal = err.Error()
				e.client.log(slog.LevelWarn, "standing again", "name", e.name, "error", err)
			}
			refusalPause = nextSetbackPause(refusalPause)
			e.pause(ctx, min(refusalPause, giveUp.until()))
		default:
			return nil, err
		}
	}
	return nil, context.Cause(ctx)
}

// pause waits, but not beyond the start of the client's shutdown.
func (e *Election) pause(ctx context.Context, span time.Duration) {
	await(ctx, e.client.admitting.Done(), span)
}

func nextSetbackPause(previous time.Duration) time.Duration {
	return min(max(2*previous, setbackPauseMin), setbackPauseMax)
}
