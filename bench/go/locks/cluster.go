// The server processes of one system.

package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"time"
)

const (
	startTimeout = 90 * time.Second
	probeTimeout = 5 * time.Second
	logTailBytes = 2000
)

// member is the place of one server: its directory and its ports on loopback.
type member struct {
	id           int
	dir          string
	clientPort   int
	peerPort     int
	electionPort int
}

func (m member) name() string    { return "m" + strconv.Itoa(m.id) }
func (m member) address() string { return loopback(m.clientPort) }

func loopback(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }

type cluster struct {
	system
	members   []member
	processes []*process
}

type process struct {
	*os.Process
	exited chan struct{}
}

// start starts the members below dir and waits until each grants a lock. It calls fail when a member
// exits. The caller must call stop, also after an error.
func (c *cluster) start(ctx context.Context, dir string, size int, fail func(error)) error {
	ports, err := freePorts(3 * size)
	if err != nil {
		return err
	}
	for i := range size {
		c.members = append(c.members, member{
			id:           i + 1,
			dir:          filepath.Join(dir, fmt.Sprintf("%s-%d", c.name, i+1)),
			clientPort:   ports[3*i],
			peerPort:     ports[3*i+1],
			electionPort: ports[3*i+2],
		})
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

func (c *cluster) spawn(self member, fail func(error)) error {
	if err := os.Mkdir(self.dir, 0o700); err != nil {
		return err
	}
	words, err := c.command(self, c.members)
	if err != nil {
		return err
	}
	log, err := os.Create(self.dir + ".log")
	if err != nil {
		return err
	}
	defer log.Close()

	command := exec.Command(words[0], words[1:]...)
	command.Stdout = log
	command.Stderr = log
	// In its own group, the server does not see Ctrl-C. The kernel ends it if this program is killed.
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := command.Start(); err != nil {
		return err
	}

	started := &process{Process: command.Process, exited: make(chan struct{})}
	c.processes = append(c.processes, started)
	go func() {
		defer close(started.exited)
		command.Wait()

		// Redis forks to rewrite its log. Such a child must not outlive the server.
		syscall.Kill(-started.Pid, syscall.SIGKILL)
		fail(fmt.Errorf("%s member %d exited (%v); its log ends with:\n%s", c.name, self.id, command.ProcessState, logTail(self)))
	}()
	return nil
}

func (c *cluster) awaitReady(ctx context.Context, self member) error {
	deadline := time.Now().Add(startTimeout)
	for attempt := 0; ; attempt++ {
		// A failed attempt may leave its lock held, so each has its own.
		err := c.probe(ctx, self, fmt.Sprintf("ready-%d-%d", self.id, attempt))
		if err == nil {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("%s member %d granted no lock within %v: %w; its log ends with:\n%s", c.name, self.id, startTimeout, err, logTail(self))
		}

		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

func (c *cluster) probe(ctx context.Context, self member, lock string) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	// The libraries back off after a refused connection, which would delay the start.
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", self.address())
	if err != nil {
		return err
	}
	connection.Close()

	client, err := c.connect(ctx, self.address(), lock)
	if err != nil {
		return err
	}
	defer client.close()
	return client.do(func() {})
}

// addresses returns the client addresses, the leader's first.
func (c *cluster) addresses(ctx context.Context) ([]string, error) {
	var addresses []string
	for _, member := range c.members {
		addresses = append(addresses, member.address())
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

// cpuTime returns the CPU time that all members have used.
func (c *cluster) cpuTime() (time.Duration, error) {
	var total time.Duration
	for _, process := range c.processes {
		used, err := processCPUTime(process.Pid)
		if err != nil {
			return 0, err
		}
		total += used
	}
	return total, nil
}

// stop kills the members and waits for them. Their data is not needed again.
func (c *cluster) stop() {
	for _, process := range c.processes {
		process.Kill()
		<-process.exited
	}
}

// freePorts returns distinct ports that are currently unused on loopback.
func freePorts(count int) ([]int, error) {
	var ports []int
	for range count {
		listener, err := net.Listen("tcp", loopback(0))
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		ports = append(ports, listener.Addr().(*net.TCPAddr).Port)
	}
	return ports, nil
}

func logTail(self member) string {
	text, err := os.ReadFile(self.dir + ".log")
	if err != nil {
		return err.Error()
	}
	return string(text[max(0, len(text)-logTailBytes):])
}
