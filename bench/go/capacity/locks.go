// The scenario "locks": clients of the Go library that hold many locks.

package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const (
	fullLocks      = 100_000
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
	count := o.scaled(fullLocks)
	clients := cmp.Or(o.clients, max(count/locksPerClient, 1))

	l := &locks{options: o}
	for client := range clients {
		share := (count + client) / clients
		l.held = append(l.held, make([]*tenure.Locked, share))
	}
	return l
}

func (l *locks) plan() plan {
	return plan{
		description: fmt.Sprintf("%d locks held by %d clients of the Go library", l.scaled(fullLocks), len(l.held)),
		ttl:         defaultTTL,
		connections: 2 * len(l.held),
	}
}

// eachClient calls work for all clients, with the number of requests that each may have in flight.
func (l *locks) eachClient(ctx context.Context, work func(client, concurrency int) error) error {
	return parallel(ctx, len(l.held), l.concurrency, func(client int) error {
		return work(client, max(l.concurrency/len(l.held), 1))
	})
}

func (l *locks) rampUp(ctx context.Context, c *cluster, left *margin) error {
	err := l.eachClient(ctx, func(client, concurrency int) error {
		db, err := c.open(ctx, client)
		if err != nil {
			return err
		}

		return parallel(ctx, len(l.held[client]), concurrency, func(index int) error {
			held, err := db.Lock(fmt.Sprintf("capacity/%d/%d", client, index)).Acquire(ctx)
			l.held[client][index] = held
			return err
		})
	})
	if err != nil {
		return err
	}

	// All locks of a client share its session, so one of them tells the time that is left.
	go func() {
		for sleep(ctx, 100*time.Millisecond) == nil {
			for _, held := range l.held {
				left.note(held[0].Remaining())
			}
		}
	}()
	return nil
}

func (l *locks) verify(ctx context.Context, c *cluster, out io.Writer) (losses, error) {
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
	remaining, err := l.release(ctx, c, out)
	return append(found, loss{"keys left after the release", remaining}), err
}

// release releases all locks, and returns the number of keys that remain. A free lock has none.
func (l *locks) release(ctx context.Context, c *cluster, out io.Writer) (int, error) {
	started := time.Now()
	err := l.eachClient(ctx, func(client, concurrency int) error {
		held := l.held[client]
		return parallel(ctx, len(held), concurrency, func(index int) error { return held[index].Release() })
	})
	if err != nil {
		return 0, fmt.Errorf("release: %w", err)
	}
	row(out, "release", "%.1f s", time.Since(started).Seconds())

	stored, err := c.list(ctx, lockKeys)
	return len(stored), err
}
