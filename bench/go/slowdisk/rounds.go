// The two rounds of a row: holding leases under load, and replacing a killed leader.

package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The keys are more than any cache holds before they were read.
	keys        = 40_000
	keyBytes    = 1000
	keysPerTxn  = 100
	writeBytes  = 40_000
	writers     = 8
	writePause  = 100 * time.Millisecond
	readPause   = 100 * time.Millisecond
	ttl         = 10 * time.Second
	retryPause  = 100 * time.Millisecond
	attemptTime = 3 * time.Second
)

// Each member has one holder that renews often, and one that renews at half of the TTL.
var renewalPauses = []time.Duration{200 * time.Millisecond, ttl / 2}

// holding is the result of the first round.
type holding struct {
	writes, reads, lost atomic.Int64

	mutex sync.Mutex
	// elections is the increase of the Raft term.
	elections uint64
	// longestRenewal includes retries, and leaves out the renewals across a change of the term.
	longestRenewal time.Duration
}

// hold loads the keys, grants the leases, calls slowDown with the leader, and runs the load.
func hold(ctx context.Context, c *cluster, duration time.Duration, slowDown func(int)) (*holding, error) {
	if err := load(ctx, c.members[0]); err != nil {
		return nil, err
	}
	leader, err := c.settle(ctx)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, duration)
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()

	result := &holding{}
	for _, m := range c.members {
		for _, interval := range renewalPauses {
			lease, err := m.client.Grant(ctx, int64(ttl.Seconds()))
			if err != nil {
				return nil, err
			}
			running.Go(func() { result.renew(ctx, m, lease, interval) })
		}
	}

	slowDown(leader)
	for i := range writers {
		running.Go(func() { result.write(ctx, c.members[i%len(c.members)]) })
	}
	for _, m := range c.members {
		running.Go(func() { result.read(ctx, m) })
	}

	running.Wait()
	return result, nil
}

func load(ctx context.Context, m *member) error {
	for first := 0; first < keys; first += keysPerTxn {
		var puts []clientv3.Op
		for number := first; number < first+keysPerTxn; number++ {
			puts = append(puts, clientv3.OpPut(key(number), randomValue(keyBytes)))
		}
		if _, err := m.client.Txn(ctx).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

func (h *holding) write(ctx context.Context, m *member) {
	for pause(ctx, writePause) {
		if m.put(ctx, "state", randomValue(writeBytes)) == nil {
			h.writes.Add(1)
		}
	}
}

// read reads each key at most once. The reads are serializable, so that they wait only for the store.
func (h *holding) read(ctx context.Context, m *member) {
	for number := keys - 1; number >= 0 && pause(ctx, readPause); number -= 7 {
		if _, err := m.client.Get(ctx, key(number), clientv3.WithSerializable()); err == nil {
			h.reads.Add(1)
		}
	}
}

// renew keeps a lease until ctx ends. The lease is lost once its TTL passes without a confirmation.
func (h *holding) renew(ctx context.Context, m *member, lease *clientv3.LeaseGrantResponse, interval time.Duration) {
	confirmed := time.Now()
	term := lease.RaftTerm

	for pause(ctx, interval) {
		began := time.Now()
		renewed, sent, err := renewUntil(ctx, m, lease.ID, confirmed.Add(ttl))
		if err != nil && ctx.Err() == nil {
			h.lost.Add(1)
		}

		before := term
		if err == nil {
			term = renewed.RaftTerm
		}
		h.record(time.Since(began), before-lease.RaftTerm, term-lease.RaftTerm)

		if err != nil {
			return
		}
		confirmed = sent
	}
}

// record takes a renewal's duration, and the numbers of elections that its holder had seen before and
// after it. A response has the term in which its request arrived, so other holders may know better.
func (h *holding) record(took time.Duration, before, after uint64) {
	h.mutex.Lock()
	defer h.mutex.Unlock()

	h.elections = max(h.elections, after)
	if before == h.elections {
		h.longestRenewal = max(h.longestRenewal, took)
	}
}

// renewUntil retries a renewal until the deadline. It also returns when the successful attempt began.
func renewUntil(ctx context.Context, m *member, id clientv3.LeaseID, deadline time.Time) (*clientv3.LeaseKeepAliveResponse, time.Time, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	for {
		sent := time.Now()
		attempt, cancel := context.WithTimeout(ctx, attemptTime)
		renewed, err := m.client.KeepAliveOnce(attempt, id)
		cancel()

		if err == nil || errors.Is(err, rpctypes.ErrLeaseNotFound) || !pause(ctx, retryPause) {
			return renewed, sent, err
		}
	}
}

// failOver calls slowDown with a follower, kills the leader, and returns the time until a survivor
// has acknowledged a write, or limit.
func failOver(ctx context.Context, c *cluster, limit time.Duration, slowDown func(int)) (time.Duration, error) {
	leader, err := c.settle(ctx)
	if err != nil {
		return 0, err
	}
	// Work that the first round has left, such as a commit of the store, would favour either server.
	pause(ctx, time.Second)
	slowDown((leader + 1) % len(c.members))

	killed := time.Now()
	c.members[leader].Kill()
	waiting, acknowledge := context.WithTimeout(ctx, limit)
	var attempts sync.WaitGroup
	defer attempts.Wait()
	defer acknowledge()

	// Attempts overlap, because one that was forwarded to the dead leader waits for its timeout.
	for attempt := 0; pause(waiting, retryPause/4); attempt++ {
		survivor := c.members[(leader+1+attempt%2)%len(c.members)]
		attempts.Go(func() {
			if survivor.put(waiting, "after", "") == nil {
				acknowledge()
			}
		})
	}
	return min(time.Since(killed), limit), context.Cause(ctx)
}

func key(number int) string { return fmt.Sprintf("config/%05d", number) }

// randomValue returns bytes that no store can compress.
func randomValue(size int) string {
	value := make([]byte, size)
	rand.Read(value)
	return string(value)
}
