// The wait for a grant, across acquisitions and, if it has a limit, across sessions.

package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"
)

// overrun is how long the cluster gets to respond after the limit of a wait. Shorter limits count as
// this long, so that they allow for passing a frozen member.
const overrun = 2 * time.Second

var errOverrun = errors.New("the cluster has not served the request within its wait limit")

// obtain calls try until it has a final result. The context of try also ends with the session.
//
// A wait with a limit outlasts outages, the expiry of its session and a full quota. One without a limit
// does not, so that a wrong address cannot block its caller forever.
func obtain[T any](ctx context.Context, c *Client, giveUp moment, try func(context.Context, *Session) (*T, error)) (*T, error) {
	// A request that does not wait is limited by the client's timeout, like any other call.
	isLimited := giveUp != never && giveUp.until() > 0
	if isLimited {
		var cancel context.CancelFunc
		ctx, cancel = withOverrun(ctx, giveUp)
		defer cancel()
	}

	earlier := c.pool.lastFault.Load()
	var pauses backoff
	for {
		var grant *T
		session, err := c.shared(ctx)
		if err == nil {
			grant, err = obtainIn(ctx, session, giveUp, try)
		}

		if err == errOverrun {
			return nil, fmt.Errorf("%w: %v: %v", outcome(session != nil, ErrUnavailable), err, c.pool.faultAfter(earlier))
		}
		if !isLimited || giveUp.until() == 0 || ctx.Err() != nil || !mayPass(err, session) {
			return grant, err
		}

		c.log(slog.LevelWarn, "retrying a request for a lock or term", "error", err)
		sleep(ctx, min(pauses.pause(), giveUp.until()))
	}
}

// withOverrun returns a context that ends with errOverrun soon after the limit of a wait.
func withOverrun(ctx context.Context, giveUp moment) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(max(giveUp.until(), overrun)+overrun, func() { cancel(errOverrun) })
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}

// faultAfter returns the latest fault, or errSilent if that is still the earlier one.
func (p *pool) faultAfter(earlier *fault) *fault {
	if latest := p.lastFault.Load(); latest != earlier {
		return latest
	}
	return errSilent
}

// obtainIn calls try until it has a result other than an acquisition that ended unused.
func obtainIn[T any](ctx context.Context, session *Session, giveUp moment, try func(context.Context, *Session) (*T, error)) (*T, error) {
	waiting, cancel := either(ctx, session.life)
	defer cancel()

	var pauses backoff
	for waiting.Err() == nil {
		if err := session.admit(waiting, giveUp); err != nil {
			return nil, err
		}
		grant, err := try(waiting, session)
		if err == ErrClosed {
			return nil, &LostError{clientClosed}
		}
		if err != errRestart && !refusedFor(err, "ACQUISITION_ENDED") {
			return grant, err
		}
		sleep(waiting, pauses.pause())
	}
	return nil, context.Cause(waiting)
}

// mayPass reports whether a wait with a limit goes on after an error. The session is nil if none is open.
func mayPass(err error, session *Session) bool {
	if errors.Is(err, ErrClosed) || errors.Is(err, ErrClusterChanged) {
		return false
	}
	hasExpired := isLost(err) && session != nil && session.missedDeadline()
	return hasExpired || isPassingOutage(err) || refusedFor(err, "QUOTA")
}

// isPassingOutage reports whether a waiter repeats a request after this error.
func isPassingOutage(err error) bool { return isOutage(err) && !errors.Is(err, ErrTLS) }
