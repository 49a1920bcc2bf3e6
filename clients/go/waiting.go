// The wait for a grant, across acquisitions and, if it has a limit, across sessions.

package tenure

import (
	"cmp"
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

// obtain calls try until it has a final result. That function must return when the session ends.
//
// A wait with a limit outlasts outages, the expiry of its session and a full quota. One without a limit
// does not, so that a wrong address cannot block its caller forever.
func obtain[T any](ctx context.Context, c *Client, giveUp moment, try func(context.Context, *Session) (*T, error)) (*T, error) {
	// A request that does not wait is limited by the client's timeout, like any other call.
	isLimited := giveUp != never && giveUp.until() > 0
	if isLimited {
		var entry *watched
		ctx, entry = c.withOverrun(ctx, giveUp)
		defer c.pool.watchdog.release(entry)
	}

	earlier := c.pool.lastFault.Load()
	var pauses backoff
	for {
		var grant *T
		session, err := c.shared(ctx)
		if err == nil {
			grant, err = obtainIn(ctx, session, try)
			if err == ErrClosed {
				err = errClosing
			}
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
func (c *Client) withOverrun(ctx context.Context, giveUp moment) (context.Context, *watched) {
	return c.pool.watchdog.watch(ctx, interrupts{}, max(giveUp.until(), overrun)+overrun, errOverrun)
}

// faultAfter returns the latest fault, or errSilent if that is still the earlier one.
func (p *pool) faultAfter(earlier *fault) *fault {
	if latest := p.lastFault.Load(); latest != earlier {
		return latest
	}
	return errSilent
}

// obtainIn calls try until it has a result other than an acquisition that ended unused.
func obtainIn[T any](ctx context.Context, session *Session, try func(context.Context, *Session) (*T, error)) (*T, error) {
	var pauses backoff
	for session.interrupted(ctx) == nil {
		grant, err := try(ctx, session)
		if err != errRestart && !refusedFor(err, "ACQUISITION_ENDED") {
			return grant, err
		}
		session.await(ctx, nil, pauses.pause())
	}
	return nil, session.interrupted(ctx)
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
func isPassingOutage(err error) bool {
	return isOutage(err) && !errors.Is(err, ErrTLS) && !errors.Is(err, ErrClusterChanged)
}

// despiteOutage repeats a call until a member responds or the context ends.
func despiteOutage(ctx context.Context, try func() error) error {
	err := try()
	for isOutage(err) && sleep(ctx, outagePause) {
		err = try()
	}
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return nil
}
