// The server processes of one system.

package main

import (
	"context"
	"crypto/rand"
	"errors"
	"net"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

type cluster struct {
	system
	*servers.Cluster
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

// start starts the planned members and waits until each grants a lock. It calls fail when one exits.
func (c *cluster) start(ctx context.Context, fail func(error)) (err error) {
	for _, member := range c.Members {
		if member.IsFar = c.roundTrip > 0; member.IsFar {
			err = errors.Join(err, delayPort(ctx, member.FarClientPort, member.ClientPort, c.roundTrip),
				delayPort(ctx, member.FarPeerPort, member.PeerPort, c.roundTrip))
		}
	}
	if err != nil {
		return err
	}

	if err := c.Start(c.command, fail); err != nil {
		return err
	}
	return c.Await(ctx, c.probe)
}

func (c *cluster) probe(ctx context.Context, self *servers.Member) error {
	// The libraries back off after a refused connection, which would delay the start.
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", self.Address())
	if err != nil {
		return err
	}
	connection.Close()

	// A failed attempt may leave its lock held, so each has its own.
	client, err := c.connect(ctx, self.Address(), []string{"ready-" + rand.Text()})
	if err != nil {
		return err
	}
	defer client.close()
	return client.do(0, func() {})
}

// addresses returns the client addresses, the leader's first.
func (c *cluster) addresses(ctx context.Context) ([]string, error) {
	var addresses []string
	for _, member := range c.Members {
		addresses = append(addresses, member.Address())
	}
	if len(addresses) == 1 {
		return addresses, nil
	}

	leader, err := c.Leader(ctx, c.isLeader)
	return rotated(addresses, leader), err
}

// usage returns the CPU time that the members and the clients' process have used.
func (c *cluster) usage(clientPid int) (total usage, err error) {
	for _, member := range c.Members {
		used, err := servers.CPUTime(member.Pid())
		if err != nil {
			return usage{}, err
		}
		total.servers += used
	}

	total.clients, err = servers.CPUTime(clientPid)
	return total, err
}
