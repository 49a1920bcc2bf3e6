// The server processes of one system.

package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

const (
	startTimeout = 90 * time.Second
	probeTimeout = 5 * time.Second
)

type cluster struct {
	system
	members []*servers.Member
	// roundTrip is the distance between any two members, or 0.
	roundTrip time.Duration
	// allEndpoints gives the clients of a workload all members instead of one.
	allEndpoints bool
	// driver, if set, takes the place of the Go clients in workloads.
	driver *driver
}

// usage is the user and system CPU time of both sides.
type usage struct {
	servers time.Duration
	clients time.Duration
}

func (u usage) since(earlier usage) usage {
	return usage{servers: u.servers - earlier.servers, clients: u.clients - earlier.clients}
}

// start starts the members below dir and waits until each grants a lock. It calls fail when a member
// exits. The caller must call stop, also after an error.
func (c *cluster) start(ctx context.Context, dir string, size int, fail func(error)) (err error) {
	if c.members, err = servers.Plan(dir, c.name, size); err != nil {
		return err
	}

	for _, member := range c.members {
		if member.IsFar = c.roundTrip > 0; member.IsFar {
			err = errors.Join(err, delayPort(ctx, member.FarClientPort, member.ClientPort, c.roundTrip),
				delayPort(ctx, member.FarPeerPort, member.PeerPort, c.roundTrip))
		}
	}
	if err != nil {
		return err
	}

	for _, member := range c.members {
		if err := c.spawn(member, fail); err != nil {
			return fmt.Errorf("cannot start %s: %w", c.name, err)
		}
	}
	for _, member := range c.members {
		if err := c.awaitReady(ctx, member); err != nil {
			return err
		}
	}
	return nil
}

func (c *cluster) spawn(self *servers.Member, fail func(error)) error {
	if err := os.Mkdir(self.Dir, 0o700); err != nil {
		return err
	}
	words, err := c.command(self, c.members)
	if err != nil {
		return err
	}

	return self.Start(words, func() {
		fail(fmt.Errorf("%s member %d exited (%v); its log ends with:\n%s", c.name, self.ID, self.ExitState(), self.LogTail()))
	})
}

func (c *cluster) awaitReady(ctx context.Context, self *servers.Member) error {
	deadline := time.Now().Add(startTimeout)
	for attempt := 0; ; attempt++ {
		// A failed attempt may leave its lock held, so each has its own.
		err := c.probe(ctx, self, fmt.Sprintf("ready-%d-%d", self.ID, attempt))
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s member %d granted no lock within %v: %w; its log ends with:\n%s", c.name, self.ID, startTimeout, err, self.LogTail())
		}

		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

func (c *cluster) probe(ctx context.Context, self *servers.Member, lock string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	// The libraries back off after a refused connection, which would delay the start.
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", self.Address())
	if err != nil {
		return err
	}
	connection.Close()

	client, err := c.connect(ctx, self.Address(), []string{lock})
	if err != nil {
		return err
	}
	defer client.close()
	return client.do(0, func() {})
}

// addresses returns the client addresses, the leader's first.
func (c *cluster) addresses(ctx context.Context) ([]string, error) {
	var addresses []string
	for _, member := range c.members {
		addresses = append(addresses, member.Address())
	}
	if len(addresses) == 1 {
		return addresses, nil
	}

	for i, address := range addresses {
		isLeader, err := c.isLeader(ctx, address)
		if err != nil {
			return nil, err
		}
		if isLeader {
			return rotated(addresses, i), nil
		}
	}
	return nil, errors.New("the cluster has no leader")
}

// usage returns the CPU time that the members and the clients' process have used.
func (c *cluster) usage(clientPid int) (total usage, err error) {
	for _, member := range c.members {
		used, err := servers.CPUTime(member.Pid())
		if err != nil {
			return usage{}, err
		}
		total.servers += used
	}

	total.clients, err = servers.CPUTime(clientPid)
	return total, err
}

// stop ends the members and waits for them.
func (c *cluster) stop() { servers.Stop(c.members) }
