// Package servers runs the members of a cluster as child processes on loopback, and measures what
// they use. It needs Linux.
package servers

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"
)

const (
	awaitTimeout   = 90 * time.Second
	attemptTimeout = 5 * time.Second
	attemptPause   = 100 * time.Millisecond
	stopTimeout    = 10 * time.Second
)

// Cluster is the members of one system, with their data in a temporary directory.
type Cluster struct {
	Members []*Member
	dir     string
}

// Command writes the configuration of one member, if any, and returns its command line.
type Command func(self *Member, all []*Member) ([]string, error)

// Plan chooses free ports for the members, and creates a directory for them below parent. Unless it
// fails, the caller must call Stop.
func Plan(parent, system string, size int) (_ *Cluster, err error) {
	c := &Cluster{}
	for id := 1; id <= size; id++ {
		m := &Member{ID: id, system: system}
		for _, port := range []*int{&m.ClientPort, &m.PeerPort, &m.ElectionPort, &m.FarClientPort, &m.FarPeerPort} {
			listener, err := net.Listen("tcp", Loopback(0))
			if err != nil {
				return nil, err
			}
			// All listeners stay open until the return, so that the ports differ.
			defer listener.Close()
			*port = listener.Addr().(*net.TCPAddr).Port
		}
		c.Members = append(c.Members, m)
	}

	c.dir, err = os.MkdirTemp(parent, "bench-")
	for _, m := range c.Members {
		m.Dir = filepath.Join(c.dir, m.Name())
	}
	return c, err
}

// Start starts all members. It calls fail when one of them exits without Kill or Stop.
func (c *Cluster) Start(command Command, fail func(error)) error {
	for _, m := range c.Members {
		if err := m.start(command, c.Members, fail); err != nil {
			return fmt.Errorf("cannot start %s: %w", m, err)
		}
	}
	return nil
}

// Running returns the members that were not killed on purpose.
func (c *Cluster) Running() []*Member {
	return slices.DeleteFunc(slices.Clone(c.Members), func(m *Member) bool { return m.killed.Load() })
}

// Await repeats a check of each running member until it succeeds.
func (c *Cluster) Await(ctx context.Context, check func(context.Context, *Member) error) error {
	for _, m := range c.Running() {
		err := retry(ctx, func(ctx context.Context) error { return check(ctx, m) })
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if err != nil {
			return fmt.Errorf("%s is not ready: %w; its log ends with:\n%s", m, err, m.logTail())
		}
	}
	return nil
}

// Leader waits until all running members report their role and one leads. It returns that one's index.
func (c *Cluster) Leader(ctx context.Context, isLeader func(ctx context.Context, address string) (bool, error)) (int, error) {
	var leaders []int
	err := retry(ctx, func(ctx context.Context) error {
		leaders = nil
		for _, m := range c.Running() {
			leads, err := isLeader(ctx, m.Address())
			if err != nil {
				return fmt.Errorf("%s: %w", m, err)
			}
			if leads {
				leaders = append(leaders, slices.Index(c.Members, m))
			}
		}
		if len(leaders) != 1 {
			return errors.New("the cluster has no single leader")
		}
		return nil
	})
	if err != nil {
		return 0, err
	}
	return leaders[0], nil
}

// Stop sends SIGTERM to the members, so that an instrumented server can write its profile, and kills
// those that still run after stopTimeout. It then removes their data.
func (c *Cluster) Stop() {
	started := slices.DeleteFunc(c.Running(), func(m *Member) bool { return m.exited == nil })
	for _, m := range started {
		m.killed.Store(true)
		_ = m.command.Process.Signal(syscall.SIGTERM)
	}

	deadline := time.Now().Add(stopTimeout)
	for _, m := range started {
		select {
		case <-m.exited:
		case <-time.After(time.Until(deadline)):
			m.Kill()
		}
	}
	if err := os.RemoveAll(c.dir); err != nil {
		fmt.Fprintln(warnings, "cannot remove the members' data:", err)
	}
}

// retry repeats an attempt until it succeeds, ctx ends or awaitTimeout has passed.
func retry(ctx context.Context, attempt func(context.Context) error) error {
	deadline := time.Now().Add(awaitTimeout)
	for {
		limited, cancel := context.WithTimeout(ctx, attemptTimeout)
		err := attempt(limited)
		cancel()
		if err == nil || time.Now().After(deadline) {
			return err
		}

		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(attemptPause):
		}
	}
}
