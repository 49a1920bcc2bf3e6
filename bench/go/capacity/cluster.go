// Three members, and the clients of the Go library that use them.

package main

import (
	"context"
	"log/slog"
	"strings"

	"example.org/tenure.git/bench/go/internal/servers"
	tenure "example.org/tenure.git/clients/go"
)

const memberCount = 3

type cluster struct {
	*servers.Cluster
	// inspector reads the cluster's state for the verification.
	inspector *tenure.Client
}

// start starts the planned members and waits for a leader. It calls fail when a member exits.
func (c *cluster) start(ctx context.Context, server string, fail func(error)) (err error) {
	if err := c.Start(servers.EtcdCommand(server), fail); err != nil {
		return err
	}
	if _, err := c.Leader(ctx, servers.IsEtcdLeader); err != nil {
		return err
	}
	c.inspector, err = c.open(ctx, 0)
	return err
}

// endpoints returns all addresses in the order of the client with this number. Six clients in a row
// have all six orders, so the clients of a killed member spread evenly over the others.
func (c *cluster) endpoints(client int) []string {
	step := 1 + client/memberCount%2
	var addresses []string
	for place := range memberCount {
		addresses = append(addresses, c.Members[(client+place*step)%memberCount].Address())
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

// list returns the keys with a prefix, from a linearizable read.
func (c *cluster) list(ctx context.Context, prefix string) (map[string]tenure.Pair, error) {
	pairs, err := c.inspector.KV().List(ctx, prefix)
	stored := make(map[string]tenure.Pair, len(pairs))
	for _, pair := range pairs {
		stored[pair.Key] = pair
	}
	return stored, err
}
