// Closing a client, which asks its functions to stop and keeps their grants until they have.

package tenure

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
)

// Close ends everything that this client holds or waits for: locks, candidacies, leases,
// registrations, watches and calls. Later calls fail with ErrClosed.
//
// It asks the functions that run under Do, DoOnce, Lead and Run to stop: their contexts end, and Check
// and Lost report ErrClosed. It waits for them for at most the client's timeout, unless one of them is
// the caller. Until the last has returned, grants and leases are renewed and calls are served, but no new
// grant, lease, registration or watch starts.
func (c *Client) Close() error {
	c.lock.Lock()
	first := c.life.Err() == nil
	c.endLife(ErrClosed)
	session := c.session
	owned := slices.Collect(maps.Values(c.owned))
	c.lock.Unlock()

	idle := c.running.close()
	result := make(chan error, 1)
	if first {
		go func() {
			defer close(c.shutDown)
			result <- c.shutdown(session, owned, idle)
		}()
	} else {
		result <- nil
	}

	if len(c.running.onThisGoroutine()) > 0 {
		return nil
	}
	if !await(context.Background(), idle, c.timeout) {
		return fmt.Errorf("work under a lock or term still runs %v after Close; its grant is kept until it returns", c.timeout)
	}
	<-c.shutDown
	return <-result
}

// shutdown does the part of Close that needs the cluster, and then closes the connections.
func (c *Client) shutdown(session *Session, owned []func(context.Context) error, idle <-chan struct{}) error {
	defer c.logs.flush()
	defer c.pool.close()

	ctx := context.Background()
	failures := make([]error, len(owned))
	var group sync.WaitGroup
	for index, end := range owned {
		group.Go(func() { failures[index] = end(ctx) })
	}

	<-idle
	c.endServing(ErrClosed)

	var err error
	switch {
	case session == nil:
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

// own makes Close call end, unless the resource's context has ended before.
func (c *Client) own(resource context.Context, end func(context.Context) error) error {
	c.lock.Lock()
	defer c.lock.Unlock()
	if c.life.Err() != nil {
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
