// One measurement: one workload on one system.

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// stallTimeout is how much longer than its duration a measurement may take, with its connections.
const stallTimeout = time.Minute

var errOverlap = errors.New("two clients held the same lock")

type workload struct {
	name    string
	title   string
	clients int
	// goroutines is the number of concurrent callers of each client.
	goroutines int
	locks      int
}

func (w workload) String() string { return w.name }

var allWorkloads = []workload{
	{name: "own", title: "64 clients, a lock each", clients: 64, goroutines: 1, locks: 64},
	{name: "goroutines", title: "64 goroutines of one client, a lock each", clients: 1, goroutines: 64, locks: 64},
	{name: "single", title: "one client", clients: 1, goroutines: 1, locks: 1},
	{name: "shared", title: "16 clients, one lock", clients: 16, goroutines: 1, locks: 1},
}

// measure runs the workload with new clients. The first error of any client ends it.
func (w workload) measure(ctx context.Context, c *cluster, round int, duration time.Duration) (sample, error) {
	if c.driver != nil {
		return c.driver.measure(w, c, duration)
	}

	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	// A timer rather than a deadline, which gRPC would send with every call.
	watchdog := time.AfterFunc(duration+stallTimeout, func() {
		fail(fmt.Errorf("the clients did not finish within %v", duration+stallTimeout))
	})
	defer watchdog.Stop()

	addresses, err := c.addresses(ctx)
	if err != nil {
		return sample{}, err
	}

	clients := make([]*client, w.clients)
	defer closeAll(clients)

	// The first lock establishes the connection and the session, and is not measured.
	concurrently(w.clients, fail, func(i int) (err error) {
		// Libraries derive contexts, so a common one would be a point of contention.
		own, cancel := context.WithCancel(ctx)
		context.AfterFunc(ctx, cancel)

		var names []string
		for lock := range w.goroutines {
			names = append(names, fmt.Sprintf("%s-%d", w.name, (i*w.goroutines+lock)%w.locks))
		}
		endpoints := rotated(addresses, i+round)
		if !c.allEndpoints {
			endpoints = endpoints[:1]
		}
		if clients[i], err = c.connect(own, strings.Join(endpoints, ","), names); err != nil {
			return err
		}

		concurrently(w.goroutines, fail, func(lock int) error { return clients[i].do(lock, func() {}) })
		return nil
	})
	if ctx.Err() != nil {
		return sample{}, context.Cause(ctx)
	}

	// Keep the garbage of the previous system out of this one's CPU time.
	runtime.GC()
	before, errBefore := c.usage(os.Getpid())
	start := time.Now()
	latencies := w.load(ctx, fail, clients, start.Add(duration))
	elapsed := time.Since(start)
	after, errAfter := c.usage(os.Getpid())
	if err := errors.Join(context.Cause(ctx), errBefore, errAfter); err != nil {
		return sample{}, err
	}

	return newSample(slices.Concat(latencies...), elapsed, after.since(before)), nil
}

// load makes each goroutine lock at least once, and then until end. It returns their latencies.
func (w workload) load(ctx context.Context, fail func(error), clients []*client, end time.Time) [][]time.Duration {
	holders := make([]atomic.Int32, w.locks)
	latencies := make([][]time.Duration, w.clients*w.goroutines)

	concurrently(len(latencies), fail, func(i int) error {
		count := &holders[i%w.locks]
		work := func() {
			if count.Add(1) != 1 {
				fail(errOverlap)
			}
			if w.clients > w.locks {
				// Give a second holder the chance to run.
				runtime.Gosched()
			}
			count.Add(-1)
		}

		for began := time.Now(); ctx.Err() == nil; {
			if err := clients[i/w.goroutines].do(i%w.goroutines, work); err != nil {
				return err
			}

			now := time.Now()
			latencies[i] = append(latencies[i], now.Sub(began))
			if now.After(end) {
				break
			}
			began = now
		}
		return nil
	})
	return latencies
}

// closeAll closes the clients that have connected.
func closeAll(clients []*client) {
	var group sync.WaitGroup
	for _, client := range clients {
		if client != nil {
			group.Go(client.close)
		}
	}
	group.Wait()
}

// concurrently runs count steps and waits for them. It passes errors to fail.
func concurrently(count int, fail func(error), step func(i int) error) {
	var group sync.WaitGroup
	for i := range count {
		group.Go(func() {
			if err := step(i); err != nil {
				fail(err)
			}
		})
	}
	group.Wait()
}
