// One partition of a worker: its lock, and the function that runs under it.

package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const (
	// restartDelayMin and restartDelayMax bound the time before a function that has returned is called again.
	restartDelayMin = 100 * time.Millisecond
	restartDelayMax = 30 * time.Second
)

// stopPatience is how long a cancelled function may run before it is reported. Tests shorten it.
var stopPatience = 10 * time.Second

// ownedPartition is a partition whose lock this worker has acquired.
type ownedPartition struct {
	// ctx ends when the partition is stopped or its lock is lost.
	ctx context.Context
	// stop cancels the function. The lock is released once that has returned.
	stop context.CancelFunc
}

func (p *ownedPartition) isStopped() bool { return p.ctx.Err() != nil }

// take acquires a partition without waiting, and serves it in the background.
func (w *worker) take(ctx context.Context, number int) (*ownedPartition, error) {
	name := fmt.Sprint(w.name, "/", number)
	session := w.session
	granted := make(chan *ownedPartition)
	ended := make(chan error, 1)

	w.running.Go(func() {
		ended <- w.db.Lock(name, tenure.Wait(0)).Do(ctx, func(ctx context.Context, held *tenure.Locked) error {
			// After a loss, the client acquires with a new session, in which this worker has not joined yet.
			if err := session.Check(); err != nil {
				return err
			}

			ctx, stop := context.WithCancel(ctx)
			defer stop()
			granted <- &ownedPartition{ctx, stop}
			w.serve(ctx, name, number, held)
			return nil
		})
	})

	select {
	case partition := <-granted:
		return partition, nil
	case err := <-ended:
		return nil, err
	}
}

// serve calls the function again and again until ctx ends, with a growing delay.
func (w *worker) serve(ctx context.Context, name string, number int, held *tenure.Locked) {
	serving, returned := context.WithCancel(context.Background())
	defer returned()
	context.AfterFunc(ctx, func() {
		for sleep(serving, stopPatience) {
			slog.Error("the function has not returned after its cancellation; `tenure break` frees the partition", "lock", name)
		}
	})

	for delay := restartDelayMin; ctx.Err() == nil && held.Check() == nil; delay = min(2*delay, restartDelayMax) {
		started := time.Now()
		err := w.work(ctx, number, held)
		if err != nil && (ctx.Err() == nil || !errors.Is(err, context.Canceled)) {
			slog.Warn("the function failed", "lock", name, "error", err)
		}

		if time.Since(started) > restartDelayMax {
			delay = restartDelayMin
		}
		sleep(ctx, delay)
	}
}
