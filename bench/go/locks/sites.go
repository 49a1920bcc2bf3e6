// What an application waits for when three members are at three sites, and when one of them hangs.

package main

import (
	"context"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

const (
	siteCount = 3
	// settlingLocks are not measured. They let a client connect and choose its member.
	settlingLocks = 4
	measuredLocks = 5
	// hangClients is large enough that each member is likely to have one, also with a random choice.
	hangClients = 9
	lockPause   = 20 * time.Millisecond
)

// siteResult has one system's figures. Each pair is for the leader, and for a follower.
type siteResult struct {
	System string `json:"system"`
	// Acquire is the time to acquire a free lock at that member's site.
	Acquire [2]float64 `json:"acquire_round_trips"`
	// Pause is the longest time without a lock of any client while that member hangs, at most --hang.
	Pause [2]float64 `json:"pause_seconds"`
}

// compareSites measures one system after the other.
func compareSites(ctx context.Context, s *settings, progress io.Writer) (*report, error) {
	r := &report{Members: siteCount, Cores: runtime.NumCPU(), RoundTrip: in(time.Millisecond, s.roundTrip), Hang: s.hang.Seconds()}
	for _, system := range s.systems {
		fmt.Fprintf(progress, "measuring %s with distance and with hung members\n", system)
		result := siteResult{System: system.name}

		for role := range 2 {
			err := withCluster(ctx, s, &cluster{system: system, roundTrip: s.roundTrip}, func(ctx context.Context, c *cluster) (err error) {
				result.Acquire[role], err = acquireAt(ctx, c, c.Members[role])
				return err
			})
			if err != nil {
				return nil, fmt.Errorf("%s failed at three sites: %w", system, err)
			}

			err = withCluster(ctx, s, &cluster{system: system}, func(ctx context.Context, c *cluster) (err error) {
				result.Pause[role], err = pauseWithout(ctx, c, c.Members[role], s.hang)
				return err
			})
			if err != nil {
				return nil, fmt.Errorf("%s failed with a hung member: %w", system, err)
			}
		}
		r.Sites = append(r.Sites, result)
	}
	return r, nil
}

// withCluster starts three new members for one measurement, and lists the leader first.
func withCluster(ctx context.Context, s *settings, c *cluster, measure func(context.Context, *cluster) error) (err error) {
	if c.Cluster, err = servers.Plan(s.dir, c.name, siteCount); err != nil {
		return err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	defer c.Stop()
	if err := c.start(ctx, fail); err != nil {
		return err
	}

	limit := s.hang + stallTimeout
	defer time.AfterFunc(limit, func() { fail(fmt.Errorf("the clients did not finish within %v", limit)) }).Stop()
	leader, err := c.Leader(ctx, c.isLeader)
	if err != nil {
		return err
	}
	c.Members = rotated(c.Members, leader)
	return measure(ctx, c)
}

// endpointsAt lists all members as a client at one member's site reaches them.
func (c *cluster) endpointsAt(site *servers.Member, first int) string {
	var addresses []string
	for _, member := range rotated(c.Members, first) {
		if member.IsFar && member != site {
			addresses = append(addresses, servers.Loopback(member.FarClientPort))
		} else {
			addresses = append(addresses, member.Address())
		}
	}
	return strings.Join(addresses, ",")
}

// acquireAt returns the mean of three clients' median times to acquire, in round trips. Their lists start
// with each member in turn. They run one by one, so that none waits for another's commit.
func acquireAt(ctx context.Context, c *cluster, site *servers.Member) (mean float64, _ error) {
	for first := range siteCount {
		client, err := c.connect(ctx, c.endpointsAt(site, first), []string{"distance"})
		if err != nil {
			return 0, err
		}

		var times []float64
		for len(times) < settlingLocks+measuredLocks && err == nil {
			began := time.Now()
			err = client.do(0, func() { times = append(times, in(c.roundTrip, time.Since(began))) })
		}
		client.close()
		if err != nil {
			return 0, err
		}
		mean += median(times[settlingLocks:]) / siteCount
	}
	return mean, nil
}

// pauseWithout stops a member, and returns the longest time in seconds that a client then needs for a lock.
func pauseWithout(ctx context.Context, c *cluster, victim *servers.Member, limit time.Duration) (float64, error) {
	running, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	// A failed call may leave its lock held, so each has its own.
	locks := settlingLocks + measuredLocks + int(limit/lockPause) + 1
	clients := make([]*client, hangClients)
	defer closeAll(clients)
	concurrently(hangClients, stop, func(i int) (err error) {
		var names []string
		for lock := range locks {
			names = append(names, fmt.Sprintf("hang-%d-%d", i, lock))
		}
		clients[i], err = c.connect(running, c.endpointsAt(nil, i), names)
		for lock := 0; lock < settlingLocks && err == nil; lock++ {
			err = clients[i].do(lock, func() {})
		}
		return err
	})
	if running.Err() != nil {
		return 0, context.Cause(running)
	}

	if err := syscall.Kill(victim.Pid(), syscall.SIGSTOP); err != nil {
		return 0, err
	}
	resume := func() { _ = syscall.Kill(victim.Pid(), syscall.SIGCONT) }
	defer resume()
	stopped := time.Now()
	defer time.AfterFunc(limit, func() { stop(nil); resume() }).Stop()

	// Several locks must succeed, because a client may send only some of its calls to the hung member.
	pauses := make([]time.Duration, hangClients)
	concurrently(hangClients, stop, func(i int) error {
		last, successes := stopped, 0
		for lock := settlingLocks; lock < locks && successes < measuredLocks && running.Err() == nil; lock++ {
			if clients[i].do(lock, func() {}) == nil && running.Err() == nil {
				pauses[i] = max(pauses[i], time.Since(last))
				last = time.Now()
				successes++
			}
			time.Sleep(lockPause)
		}
		if successes < measuredLocks {
			pauses[i] = limit
		}
		return nil
	})
	return slices.Max(pauses).Seconds(), context.Cause(ctx)
}
