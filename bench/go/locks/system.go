// What the comparison needs from each system.

package main

import (
	"context"
	"fmt"
	"os/exec"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

// sessionTTL is the lifetime of sessions and Redis locks in all systems. It is Tenure's default.
const sessionTTL = 15 * time.Second

// system is a server and its client library.
type system struct {
	name   string
	warmup time.Duration
	// compiles is set if the server compiles its code while it runs. warmup is then an upper limit.
	compiles bool
	// installed returns an error that says how to get a missing server.
	installed func() error
	command   servers.Command
	// isLeader asks a member for its role. It is nil for a system without replication.
	isLeader func(ctx context.Context, address string) (bool, error)
	// connect opens a connection and a session for the named locks. Calls fail once ctx has ended.
	// With replication, the address may list several members, separated by commas.
	connect func(ctx context.Context, address string, locks []string) (*client, error)
}

func (s system) String() string { return s.name }

// client is one application's handle of its locks.
type client struct {
	// do acquires the lock with this index, runs work and releases the lock. Calls for different locks
	// may be concurrent.
	do    func(lock int, work func()) error
	close func()
}

func allSystems(s *settings) []system {
	return []system{tenureSystem(s), etcdSystem(s), zookeeperSystem(s), redisSystem(s)}
}

func requireProgram(program, advice string) error {
	if _, err := exec.LookPath(program); err != nil {
		return fmt.Errorf("%w; %s", err, advice)
	}
	return nil
}
