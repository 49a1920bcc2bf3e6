// Three members on loopback, as child processes.

package main

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const memberCount = 3

// logTail is how many bytes of a failed member's log are shown.
const logTail = 2000

type cluster struct {
	dir     string
	members []*member
	// inspector reads the cluster's state for the verification.
	inspector *tenure.Client
}

type member struct {
	name    string
	address string
	log     string
	command *exec.Cmd
	exited  chan struct{}
	// killed tells an intended exit from a crash.
	killed bool
}

// startCluster starts the members in a new directory below parent, and waits for a leader.
func startCluster(ctx context.Context, server, parent string) (*cluster, error) {
	dir, err := os.MkdirTemp(parent, "tenure-capacity-")
	if err != nil {
		return nil, err
	}

	c := &cluster{dir: dir}
	if err := c.start(ctx, server); err != nil {
		err = c.explain(ctx, err)
		c.stop()
		return nil, err
	}
	return c, nil
}

func (c *cluster) start(ctx context.Context, server string) error {
	addresses, err := freeAddresses(2 * memberCount)
	if err != nil {
		return err
	}
	clients, peers := addresses[:memberCount], addresses[memberCount:]

	var initial []string
	for index, peer := range peers {
		initial = append(initial, fmt.Sprintf("m%d=http://%s", index+1, peer))
	}
	for index := range memberCount {
		name := fmt.Sprintf("m%d", index+1)
		client := "http://" + clients[index]
		peer := "http://" + peers[index]
		m := &member{name: name, address: clients[index], log: filepath.Join(c.dir, name+".log")}
		err := m.start(server, "--name", name, "--data-dir", filepath.Join(c.dir, name),
			"--listen-client-urls", client, "--advertise-client-urls", client,
			"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
			"--initial-cluster", strings.Join(initial, ","))
		if err != nil {
			return fmt.Errorf("cannot start the server; check --server: %w", err)
		}
		c.members = append(c.members, m)
	}

	if _, _, err := c.leader(ctx); err != nil {
		return err
	}
	c.inspector, err = c.open(ctx, 0)
	return err
}

// freeAddresses returns different loopback addresses that were free a moment ago.
func freeAddresses(count int) ([]string, error) {
	var addresses []string
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer listener.Close()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}

// stop kills the members and removes their data.
func (c *cluster) stop() {
	for _, m := range c.running() {
		m.kill()
	}
	if err := os.RemoveAll(c.dir); err != nil {
		fmt.Fprintln(os.Stderr, "capacity: cannot remove the members' data:", err)
	}
}

// running returns the members that were not killed on purpose.
func (c *cluster) running() []*member {
	return slices.DeleteFunc(slices.Clone(c.members), func(m *member) bool { return m.killed })
}

// endpoints returns all addresses in the order of the client with this number. Six clients in a row
// have all six orders, so the clients of a killed member spread evenly over the others.
func (c *cluster) endpoints(client int) []string {
	step := 1 + client/memberCount%2
	var addresses []string
	for place := range memberCount {
		addresses = append(addresses, c.members[(client+place*step)%memberCount].address)
	}
	return addresses
}

// open returns a client of the Go library, which is closed when the context ends.
func (c *cluster) open(ctx context.Context, client int) (*tenure.Client, error) {
	db, err := tenure.Open(strings.Join(c.endpoints(client), ","), tenure.Logger(slog.New(slog.DiscardHandler)))
	if err == nil {
		context.AfterFunc(ctx, func() { _ = db.Close() })
	}
	return db, err
}

// leader waits until all running members name the same one of them as leader, and returns its term.
func (c *cluster) leader(ctx context.Context) (*member, string, error) {
	for {
		var leader *member
		var term string
		var named []string
		for _, m := range c.running() {
			if m.crashed() {
				return nil, "", fmt.Errorf("%s has exited", m.name)
			}

			status := m.status(ctx)
			named = append(named, status.Leader)
			if status.Leader != "" && status.Leader == status.Header.MemberID {
				leader, term = m, status.Header.RaftTerm
			}
		}

		if leader != nil && len(slices.Compact(named)) == 1 {
			return leader, term, nil
		}
		if err := sleep(ctx, 50*time.Millisecond); err != nil {
			return nil, "", err
		}
	}
}

// explain adds to an error why the run was ended, and the log of each member that crashed.
func (c *cluster) explain(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil && !strings.Contains(err.Error(), cause.Error()) {
		err = fmt.Errorf("%w: %w", cause, err)
	}

	for _, m := range c.members {
		if m.crashed() {
			log, _ := os.ReadFile(m.log)
			tail := cmp.Or(string(log[max(len(log)-logTail, 0):]), "(empty)")
			err = fmt.Errorf("%w\n%s ended with %v; its log ends with:\n%s", err, m.name, m.command.ProcessState, tail)
		}
	}
	return err
}

func (m *member) start(server string, flags ...string) error {
	log, err := os.Create(m.log)
	if err != nil {
		return err
	}
	defer log.Close()

	m.command = exec.Command(server, flags...)
	m.command.Stdout, m.command.Stderr = log, log
	// Settings meant for another server must not reach these members.
	m.command.Env = slices.DeleteFunc(os.Environ(), func(variable string) bool {
		return strings.HasPrefix(variable, "ETCD_") || strings.HasPrefix(variable, "TENURE_")
	})
	// Ctrl-C reaches only this process, and the member ends even if this process is killed.
	m.command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := m.command.Start(); err != nil {
		return err
	}

	m.exited = make(chan struct{})
	go func() {
		_ = m.command.Wait()
		close(m.exited)
	}()
	return nil
}

func (m *member) pid() int { return m.command.Process.Pid }

// kill sends SIGKILL and waits for the exit.
func (m *member) kill() {
	m.killed = true
	_ = m.command.Process.Kill()
	<-m.exited
}

func (m *member) crashed() bool {
	select {
	case <-m.exited:
		return !m.killed
	default:
		return false
	}
}

type status struct {
	Header header
	Leader string
}

// status returns the member's status, which is empty if it does not answer.
func (m *member) status(ctx context.Context) status {
	link := newGateway([]string{m.address}, 5*time.Second)
	defer link.close()

	var answer status
	if link.call(ctx, "/v3/maintenance/status", object{}, &answer) != nil {
		return status{}
	}
	return answer
}

// list returns the keys with a prefix, from a linearizable read.
func (c *cluster) list(ctx context.Context, prefix string) (map[string]tenure.Pair, error) {
	pairs, err := c.inspector.KV().List(ctx, prefix)
	stored := make(map[string]tenure.Pair, len(pairs))
	for _, pair := range pairs {
		stored[pair.Key] = pair
	}
	return stored, err
}
