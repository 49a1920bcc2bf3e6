// Three members, each with a disk that can be slowed and a client that uses only this member.

package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"example.org/tenure.git/bench/go/internal/servers"
)

const settleTimeout = 60 * time.Second

type member struct {
	*servers.Member
	disk   disk
	client *clientv3.Client
}

type cluster struct {
	members []*member
}

// start starts the members and waits until each accepts a write. The caller must call stop, also
// after an error.
func (c *cluster) start(ctx context.Context, dir, program string) error {
	plan, err := servers.Plan(dir, "member", 3)
	if err != nil {
		return err
	}

	for _, planned := range plan {
		m := &member{Member: planned}
		c.members = append(c.members, m)
		if err := m.start(planned.EtcdCommand(program, plan)); err != nil {
			return fmt.Errorf("cannot start %s: %w; its log ends with:\n%s", m.Name(), err, m.LogTail())
		}
	}
	_, err = c.settle(ctx)
	return err
}

func (m *member) start(command []string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	path := m.Dir + ".socket"
	sockets, err := net.ListenUnix("unix", &net.UnixAddr{Name: path})
	if err != nil {
		return err
	}
	defer sockets.Close()

	// Closing the socket ends the wait for a launcher that has failed.
	if err := m.Start(append([]string{self, launchCommand, path}, command...), func() { sockets.Close() }); err != nil {
		return err
	}
	if err := m.disk.attach(sockets); err != nil {
		return err
	}

	m.client, err = clientv3.New(clientv3.Config{Endpoints: []string{m.Address()}, Logger: zap.NewNop()})
	return err
}

func (c *cluster) stop() {
	for _, m := range c.members {
		if m.client != nil {
			m.client.Close()
		}
		m.Kill()
	}
}

// settle makes all disks quick, waits until each member accepts a write, and returns the leader.
func (c *cluster) settle(ctx context.Context) (int, error) {
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()

	for _, m := range c.members {
		m.disk.delay.Store(0)
	}
	for _, m := range c.members {
		for m.put(ctx, "settled", "") != nil {
			if !pause(ctx, 100*time.Millisecond) {
				return 0, fmt.Errorf("%s accepts no write; its log ends with:\n%s", m.Name(), m.LogTail())
			}
		}
	}

	for i, m := range c.members {
		status, err := m.client.Status(ctx, m.Address())
		if err == nil && status.Leader == status.Header.MemberId {
			return i, nil
		}
	}
	return 0, errors.New("no member leads")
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
