// Three members, each with a disk that can be slowed and a client that uses only this member.

package main

import (
	"context"
	"net"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"example.org/tenure.git/bench/go/internal/servers"
)

type member struct {
	*servers.Member
	disk   disk
	client *clientv3.Client
}

type cluster struct {
	*servers.Cluster
	members []*member
}

// start starts the planned members and waits until each accepts a write. It calls fail when one exits.
func (c *cluster) start(ctx context.Context, program string, fail func(error)) error {
	err := c.Start(func(self *servers.Member, all []*servers.Member) ([]string, error) {
		m := &member{Member: self}
		c.members = append(c.members, m)
		launcher, err := m.prepare(ctx, fail)
		if err != nil {
			return nil, err
		}
		return servers.EtcdCommand(append(launcher, program)...)(self, all)
	}, fail)
	if err == nil {
		_, err = c.settle(ctx)
	}
	return err
}

// prepare creates the member's client and disk, and returns the words that launch a server on that disk.
func (m *member) prepare(ctx context.Context, fail func(error)) (_ []string, err error) {
	if m.client, err = servers.DialEtcd(ctx, m.Address()); err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { m.client.Close() })

	path := m.Dir + ".socket"
	sockets, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, func() { sockets.Close() })
	go func() {
		if err := m.disk.attach(sockets); err != nil {
			fail(err)
		}
	}()

	self, err := os.Executable()
	return []string{self, launchCommand, path}, err
}

// stop kills the members, because slow disks would delay a graceful exit.
func (c *cluster) stop() {
	for _, m := range c.Members {
		m.Kill()
	}
	c.Stop()
}

// settle makes all disks quick, waits until each member accepts a write, and returns the leader.
func (c *cluster) settle(ctx context.Context) (int, error) {
	for _, m := range c.members {
		m.disk.delay.Store(0)
	}
	err := c.Await(ctx, func(ctx context.Context, m *servers.Member) error { return c.members[m.ID-1].put(ctx, "settled", "") })
	if err != nil {
		return 0, err
	}
	return c.Leader(ctx, servers.IsEtcdLeader)
}

func (m *member) put(ctx context.Context, key, value string) error {
	_, err := m.client.Put(ctx, key, value)
	return err
}

// pause waits for d, and reports whether ctx is still live.
func pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
