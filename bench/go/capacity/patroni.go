// The scenario "patroni": many Patroni clusters of three nodes.

package main

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const (
	fullScopes    = 3_000
	nodesPerScope = 3
	patroniKeys   = "/service/"

	// Patroni's default settings.
	patroniTTL   = 30 * time.Second
	loopWait     = 10 * time.Second
	retryTimeout = 10 * time.Second
)

type patroni struct {
	options
	nodes []*node

	// quiet ends the writes, so that watchers can reach a final state. Renewals continue.
	quiet atomic.Bool
	// What the nodes have seen.
	expired, demotions atomic.Int64
}

func newPatroni(o options) *patroni {
	o.interval = cmp.Or(o.interval, loopWait)
	return &patroni{options: o, nodes: make([]*node, nodesPerScope*o.scaled(fullScopes))}
}

func (p *patroni) plan() plan {
	return plan{
		description: fmt.Sprintf("%d clusters of %d nodes over HTTP", len(p.nodes)/nodesPerScope, nodesPerScope),
		ttl:         patroniTTL,
		connections: 2 * len(p.nodes),
	}
}

func (p *patroni) rampUp(ctx context.Context, c *cluster) error {
	return parallel(ctx, len(p.nodes)/nodesPerScope, concurrency, func(scope int) error {
		for place := range nodesPerScope {
			n := &node{
				scenario: p, leads: place == 0,
				prefix: fmt.Sprintf("%spg%d/", patroniKeys, scope), name: fmt.Sprintf("n%d", place+1),
				// Not the node's own number, which would put all primaries on one member.
				link: newGateway(c.endpoints(scope+place), retryTimeout),
			}
			p.nodes[scope*nodesPerScope+place] = n

			if err := n.start(ctx); err != nil {
				return fmt.Errorf("node %s of %s: %w", n.name, n.prefix, err)
			}
		}
		return nil
	})
}

func (p *patroni) verify(ctx context.Context, c *cluster) (losses, error) {
	p.quiet.Store(true)

	var stored map[string]tenure.Pair
	outdated, err := converge(ctx, func() (count int, err error) {
		stored, err = c.list(ctx, patroniKeys)
		return p.outdated(stored), err
	})
	if err != nil {
		return nil, err
	}

	// A node never takes a second lease, so a key on its lease shows that the lease has lasted.
	var members, leaders int
	for _, n := range p.nodes {
		if strconv.FormatInt(stored[n.memberKey()].Lease, 10) != n.lease {
			members++
		}
		leader := stored[n.prefix+"leader"]
		if n.leads && (strconv.FormatInt(leader.Lease, 10) != n.lease || string(leader.Value) != n.name) {
			leaders++
		}
	}

	return losses{
		{"member keys lost in the cluster", members},
		{"leader keys lost in the cluster", leaders},
		{"leases reported as expired", int(p.expired.Load())},
		{"demotions of a primary", int(p.demotions.Load())},
		{"watchers that did not converge", outdated},
	}, nil
}

// outdated counts the nodes whose cache differs from the stored keys of their scope.
func (p *patroni) outdated(stored map[string]tenure.Pair) int {
	scopes := map[string]revisions{}
	for key, pair := range stored {
		scope, _, _ := strings.Cut(strings.TrimPrefix(key, patroniKeys), "/")
		if scopes[scope] == nil {
			scopes[scope] = revisions{}
		}
		scopes[scope][key] = pair.Revision
	}

	current := func(n *node) bool { return n.cache.equals(scopes[path.Base(n.prefix)]) }
	return len(slices.DeleteFunc(slices.Clone(p.nodes), current))
}
