// Waiting, polling and bounded concurrency.

package main

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// convergeLimit is how long watchers may take to show the cluster's final state.
const convergeLimit = 30 * time.Second

// sleep waits for a duration, and returns the cause if the context ends first.
func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-time.After(duration):
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

// parallel calls work for each index below count, at most limit at a time, until one call fails.
func parallel(ctx context.Context, count, limit int, work func(index int) error) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	var next atomic.Int64
	var workers sync.WaitGroup
	for range min(count, limit) {
		workers.Go(func() {
			for ctx.Err() == nil {
				index := int(next.Add(1)) - 1
				if index >= count {
					return
				}
				if err := work(index); err != nil {
					fail(err)
				}
			}
		})
	}

	workers.Wait()
	return context.Cause(ctx)
}

// converge repeats a count of outdated watchers until it is 0 or the time is up, and returns the last.
func converge(ctx context.Context, outdated func() (int, error)) (int, error) {
	deadline := time.Now().Add(convergeLimit)
	for {
		count, err := outdated()
		if err != nil || count == 0 || time.Now().After(deadline) {
			return count, err
		}
		if err := sleep(ctx, 500*time.Millisecond); err != nil {
			return count, err
		}
	}
}
