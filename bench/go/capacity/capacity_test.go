// Runs each scenario at a tiny size. TENURE_BIN is the directory of tenured.

package main

import (
	"cmp"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
	tenure "example.org/tenure.git/clients/go"
)

// tiny returns options with short phases. The TTLs stay, so a busy machine causes no loss.
func tiny(t *testing.T, arguments string) options {
	server := filepath.Join(cmp.Or(os.Getenv("TENURE_BIN"), "../../../target/debug"), "tenured")
	common := []string{"--server", server, "--dir", t.TempDir(), "--scale", "0.001", "--steady", "500ms"}
	o, err := parse(append(common, strings.Fields(arguments)...))
	if err != nil {
		t.Fatal(err)
	}

	o.afterKill, o.interval = time.Second, 300*time.Millisecond
	return o
}

// hooked is a scenario that calls a function before its verification.
type hooked struct {
	scenario
	before func(context.Context, *cluster) error
}

func (h hooked) verify(ctx context.Context, c *cluster) (losses, error) {
	if err := h.before(ctx, c); err != nil {
		return nil, err
	}
	return h.scenario.verify(ctx, c)
}

// runHooked runs a scenario, and checks that it leaves no process and no data.
func runHooked(ctx context.Context, t *testing.T, arguments string, before func(context.Context, *cluster) error) (losses, error) {
	o := tiny(t, arguments)
	load, err := newScenario(o)
	if err != nil {
		t.Fatal(err)
	}

	var members []*servers.Member
	found, err := run(ctx, o, hooked{load, func(ctx context.Context, c *cluster) error {
		members = c.Members
		if running := len(c.Running()); running != memberCount-1 {
			t.Errorf("%d members run after the kill", running)
		}
		return before(ctx, c)
	}}, t.Output())

	for _, m := range members {
		if syscall.Kill(m.Pid(), 0) == nil {
			t.Errorf("%s is still running", m.Name())
		}
	}
	if left, _ := os.ReadDir(o.dir); len(left) > 0 {
		t.Errorf("data was left behind: %v", left)
	}
	return found, err
}

func TestScenariosLoseNothing(t *testing.T) {
	for _, arguments := range []string{"locks", "patroni", "registry", "watchers"} {
		t.Run(arguments, func(t *testing.T) {
			t.Parallel()
			found, err := runHooked(t.Context(), t, "--scenario "+arguments, func(context.Context, *cluster) error { return nil })
			if err != nil || len(found) == 0 || found.total() > 0 {
				t.Fatalf("losses %v, error %v", found, err)
			}
		})
	}
}

// revokeLeaseOf returns a hook that revokes the lease of the first key with a prefix.
func revokeLeaseOf(prefix string) func(context.Context, *cluster) error {
	return func(ctx context.Context, c *cluster) error {
		pairs, err := c.inspector.KV().List(ctx, prefix)
		if err != nil || len(pairs) == 0 {
			return errors.Join(errors.New("found no key below "+prefix), err)
		}

		link := newGateway(c.endpoints(0), time.Minute)
		defer link.close()
		return link.call(ctx, "/v3/lease/revoke", object{"ID": pairs[0].Lease}, nil)
	}
}

func TestVerificationNoticesALoss(t *testing.T) {
	for _, test := range []struct {
		arguments, prefix string
		want              losses
	}{
		{"locks --scale 0.002", lockKeys + "capacity%2F0%2F0/holder/", losses{{"locks lost in the cluster", locksPerClient}}},
		{"patroni", patroniKeys + "pg1/leader", losses{{"leader keys lost in the cluster", 1}, {"member keys lost in the cluster", 1}}},
		{"registry", registryKeys + "service-0/alive/", losses{{"registrations lost in the cluster", 1}}},
	} {
		t.Run(test.arguments, func(t *testing.T) {
			t.Parallel()
			found, err := runHooked(t.Context(), t, "--scenario "+test.arguments, revokeLeaseOf(test.prefix))
			for _, want := range test.want {
				if err != nil || !slices.Contains(found, want) {
					t.Errorf("losses %v, error %v; want %v", found, err, want)
				}
			}
		})
	}
}

func TestWatcherThatMissedAChangeIsOutdated(t *testing.T) {
	const prefix = patroniKeys + "pg0/"
	p := &patroni{}
	for _, keys := range []revisions{{prefix + "status": 7}, {prefix + "status": 6}, {prefix + "status": 7, prefix + "leader": 3}} {
		p.nodes = append(p.nodes, &node{prefix: prefix, cache: cache{keys: keys}})
	}

	if count := p.outdated(map[string]tenure.Pair{prefix + "status": {Revision: 7}}); count != 2 {
		t.Fatalf("%d watchers are outdated, want 2", count)
	}
}

func TestInterruptedRunCleansUp(t *testing.T) {
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()

	_, err := runHooked(ctx, t, "--scenario patroni", func(context.Context, *cluster) error {
		interrupt()
		return nil
	})
	if !errors.Is(err, context.Canceled) {
		t.Fatalf("error %v, want a cancellation", err)
	}
}

func TestInvalidFlagsAreRefused(t *testing.T) {
	for _, arguments := range []string{"--scale 0", "--scale NaN", "--steady 1h", "locks"} {
		if _, err := parse(strings.Fields(arguments)); err == nil {
			t.Errorf("%s was accepted", arguments)
		}
	}
}
