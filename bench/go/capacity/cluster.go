// Three members on loopback, as child processes.

package main

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
	tenure "example.org/tenure.git/clients/go"
)

const memberCount = 3

type cluster struct {
	dir     string
	members []*servers.Member
	// inspector reads the cluster's state for the verification.
	inspector *tenure.Client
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

func (c *cluster) start(ctx context.Context, server string) (err error) {
	if c.members, err = servers.Plan(c.dir, "member", memberCount); err != nil {
		return err
	}
	for _, m := range c.members {
		if err := m.Start(m.EtcdCommand(server, c.members), func() {}); err != nil {
			return fmt.Errorf("cannot start the server; check --server: %w", err)
		}
	}

	if _, _, err := c.leader(ctx); err != nil {
		return err
	}
	c.inspector, err = c.open(ctx, 0)
	return err
}

// stop ends the members and removes their data.
func (c *cluster) stop() {
	servers.Stop(c.members)
	if err := os.RemoveAll(c.dir); err != nil {
		fmt.Fprintln(os.Stderr, "capacity: cannot remove the members' data:", err)
	}
}

// running returns the members that were not killed on purpose.
func (c *cluster) running() []*servers.Member {
	return slices.DeleteFunc(slices.Clone(c.members), (*servers.Member).Killed)
}

// endpoints returns all addresses in the order of the client with this number. Six clients in a row
// have all six orders, so the clients of a killed member spread evenly over the others.
func (c *cluster) endpoints(client int) []string {
	step := 1 + client/memberCount%2
	var addresses []string
	for place := range memberCount {
		addresses = append(addresses, c.members[(client+place*step)%memberCount].Address())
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
func (c *cluster) leader(ctx context.Context) (*servers.Member, string, error) {
	for {
		var leader *servers.Member
		var term string
		var named []string
		for _, m := range c.running() {
			if m.Crashed() {
				return nil, "", fmt.Errorf("%s has exited", m.Name())
			}

			status := statusOf(ctx, m)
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
		if m.Crashed() {
			err = fmt.Errorf("%w\n%s ended with %v; its log ends with:\n%s", err, m.Name(), m.ExitState(), m.LogTail())
		}
	}
	return err
}

type status struct {
	Header header
	Leader string
}

// statusOf returns a member's status, which is empty if it does not answer.
func statusOf(ctx context.Context, m *servers.Member) status {
	link := newGateway([]string{m.Address()}, 5*time.Second)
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
