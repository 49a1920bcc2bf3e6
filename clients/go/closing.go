// The end of a client, which asks its running work to stop and keeps the grants until it has.
// docs/internals/holder-protocol.md specifies it under "Shutting down".

package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
)

// Shutdown ends the client after a grace period, which lasts until ctx ends or all running work has lost its
// grants. Running work is a function under Do, DoOnce or Serve, or an unreleased lock from Acquire.
// Defer Close instead of Shutdown, whose grace period would delay a panic.
//
// At once, waiters, runners and candidates leave, leaders are asked to stop, and instances are drained. New
// requests for a grant, session, lease or registration fail with ErrClosed, and so does Undrain.
//
// Running work is not disturbed during the grace period. A function may still take further locks, on its
// own goroutine or with a cancellable context that is derived from its own. After that period, the work is
// asked to stop: its context ends, and Check and Lost report ErrClosed. A job is then recorded as failed,
// however it returns. Grants are renewed and calls are served until the work has ended, so cleanup code can
// write with context.WithoutCancel while Remaining is positive.
//
// Shutdown returns as soon as no work runs and the client is closed. It fails if work outlasts the grace
// period by the client's timeout, and returns at once if a function under a grant is the caller. In both
// cases, the rest continues in the background. Of several calls, the grace period that ends first applies.
func (c *Client) Shutdown(ctx context.Context) error {
	result := c.startClosing(true)
	go func() {
		for ctx.Err() == nil && c.life.Err() == nil && c.running.deservesGrace() {
			await(ctx, c.life.Done(), look)
		}
		c.endLife(ErrClosed)
	}()

	if len(c.enclosing(ctx)) > 0 {
		return nil
	}
	return c.awaitClosed(result)
}

// Close is like Shutdown without a grace period. It ends everything that this client holds or waits for:
// locks, candidacies, leases, registrations, watches and calls. Later calls fail with ErrClosed.
//
// Unlike Shutdown, it deregisters instances at once, and does not wait for the release of locks from
// Acquire. Those are asked to stop, and are left to expire. After Shutdown, Close only ends the grace period.
// If a panic runs a deferred Close, the instances are recorded as failed.
func (c *Client) Close() error {
	c.endLife(ErrClosed)
	return c.awaitClosed(c.startClosing(false))
}

// startClosing admits nothing new, and closes the client in the background once no work runs. Only the
// first caller gets the errors of that.
func (c *Client) startClosing(isGraceful bool) <-chan error {
	c.lock.Lock()
	defer c.lock.Unlock()

	result := make(chan error, 1)
	if c.idle != nil {
		close(result)
		return result
	}

	c.isGraceful.Store(isGraceful)
	c.hasPanicked.Store(isPanicking())
	c.endAdmitting(ErrClosed)
	c.idle = c.running.close(isGraceful)

	session := c.session
	owned := slices.Collect(maps.Values(c.owned))
	go func() {
		defer close(c.closed)
		result <- c.finishClosing(session, owned)
	}()
	return result
}

// awaitClosed waits for the result of startClosing, but not for the work that has called it.
func (c *Client) awaitClosed(result <-chan error) error {
	if len(c.running.onThisGoroutine()) > 0 {
		return nil
	}

	<-c.life.Done()
	if !await(context.Background(), c.idle, c.timeout) {
		return fmt.Errorf("work under a lock or term still runs %v after it was asked to stop; its grant is kept until it returns", c.timeout)
	}
	<-c.closed
	return <-result
}

// finishClosing does the part of closing that needs the cluster, and then closes the connections.
func (c *Client) finishClosing(session *Session, owned []func(context.Context) error) error {
	defer c.logs.flush()
	defer c.pool.close()

	ctx := context.Background()
	failures := make([]error, len(owned))
	var group sync.WaitGroup
	for index, end := range owned {
		group.Go(func() { failures[index] = end(ctx) })
	}

	<-c.idle
	c.endLife(ErrClosed)
	c.endServing(ErrClosed)

	var err error
	switch {
	case session == nil:
	case session.leaveHandlesToExpire():
	case session.Check() == nil:
		session.endLife(errClosing)
		err = session.Close(ctx)
	case !session.missedDeadline():
		// This only spares successors the rest of the TTL.
		brief, cancel := context.WithTimeout(ctx, lostWait)
		defer cancel()
		_ = session.Close(brief)
	}

	group.Wait()
	return errors.Join(append(failures, err)...)
}

// leaveHandlesToExpire reports whether the session has unreleased locks from Acquire, under which code may
// still run. If so, it stops the renewals, and ends only the other acquisitions.
func (s *Session) leaveHandlesToExpire() bool {
	var names []string
	var others []int64
	s.lock.Lock()
	for id, a := range s.tracked {
		if a.stopWatching != nil && !a.isEnding {
			names = append(names, a.name())
		} else {
			others = append(others, id)
		}
	}
	s.lock.Unlock()
	if len(names) == 0 || s.missedDeadline() {
		return false
	}

	s.client.log(slog.LevelWarn, "closed before a release; the lock is left to expire", "name", strings.Join(names, ", "))
	s.endLife(errClosing)
	for batch := range slices.Chunk(others, endBatchMax) {
		if s.endTracked(batch...) != nil {
			break
		}
	}
	return true
}

// own makes the start of closing call end, unless the resource's context has ended before.
func (c *Client) own(resource context.Context, end func(context.Context) error) error {
	c.lock.Lock()
	defer c.lock.Unlock()
	if c.admitting.Err() != nil {
		return ErrClosed
	}

	c.owned[resource] = end
	context.AfterFunc(resource, func() {
		c.lock.Lock()
		defer c.lock.Unlock()
		delete(c.owned, resource)
	})
	return nil
}

// nestedKey marks the context of a request that running work has made.
type nestedKey struct{}

// markNested returns the context for a request that is made under these grants. Terms do not count, as
// they get no grace period.
func markNested(ctx context.Context, enclosing []*Held) context.Context {
	if slices.ContainsFunc(enclosing, func(held *Held) bool { return !held.acquisition.isCandidacy() }) {
		return context.WithValue(ctx, nestedKey{}, true)
	}
	return ctx
}

// admission returns the period during which a request with this context may get a grant.
func (c *Client) admission(ctx context.Context) context.Context {
	if ctx.Value(nestedKey{}) != nil {
		return c.life
	}
	return c.admitting
}
