// The scenario "locks": clients of the Go library that hold many locks.

package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const (
	fullClients    = 1_000
	locksPerClient = 100
	lockKeys       = "/_tenure/lock/"
	// defaultTTL is the default of the library's sessions and of the registry's instances.
	defaultTTL = 15 * time.Second
)

type locks struct {
	options
	// held has the locks of each client.
	held [][]*tenure.Locked
}

func newLocks(o options) *locks {
	l := &locks{options: o}
	for range o.scaled(fullClients) {
		l.held = append(l.held, make([]*tenure.Locked, locksPerClient))
	}
	return l
}

func (l *locks) plan() plan {
	return plan{
		description: fmt.Sprintf("%d locks held by %d clients of the Go library", len(l.held)*locksPerClient, len(l.held)),
		ttl:         defaultTTL,
		connections: 2 * len(l.held),
	}
}

func (l *locks) rampUp(ctx context.Context, c *cluster) error {
	return parallel(ctx, len(l.held), concurrency, func(client int) error {
		db, err := c.open(ctx, client)
		for index := 0; index < locksPerClient && err == nil; index++ {
			l.held[client][index], err = db.Lock(fmt.Sprintf("capacity/%d/%d", client, index)).Acquire(ctx)
		}
		return err
	})
}

func (l *locks) verify(ctx context.Context, c *cluster) (losses, error) {
	stored, err := c.list(ctx, lockKeys)
	if err != nil {
		return nil, err
	}

	var missing, givenUp int
	for _, held := range slices.Concat(l.held...) {
		if key, token := held.GuardKey(); stored[key].Created != token {
			missing++
		}
		if held.Check() != nil {
			givenUp++
		}
	}

	found := losses{{"locks lost in the cluster", missing}, {"locks given up by their clients", givenUp}}
	if found.total() > 0 {
		return found, nil
	}
	remaining, err := l.release(ctx, c)
	return append(found, loss{"keys left after the release", remaining}), err
}

// release releases all locks, and returns the number of keys that remain. A free lock has none.
func (l *locks) release(ctx context.Context, c *cluster) (int, error) {
	held := slices.Concat(l.held...)
	err := parallel(ctx, len(held), concurrency, func(index int) error { return held[index].Release() })
	if err != nil {
		return 0, fmt.Errorf("release: %w", err)
	}

	stored, err := c.list(ctx, lockKeys)
	return len(stored), err
}
