// The phases of a run, which are the same for all scenarios.

package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

// afterTTL is how long a run continues beyond one TTL after the kill, so that a lease that was not
// renewed has been removed.
const afterTTL = 10 * time.Second

// scenario is the load of one use.
type scenario interface {
	// plan describes the load.
	plan() plan
	// rampUp starts all clients. They run until the context ends.
	rampUp(ctx context.Context, c *cluster) error
	// verify compares the cluster's state with what the clients were granted.
	verify(ctx context.Context, c *cluster) (losses, error)
}

type plan struct {
	description string
	ttl         time.Duration
	connections int
}

// loss is the number of violations of one kind.
type loss struct {
	kind  string
	count int
}

type losses []loss

func (l losses) total() int {
	sum := 0
	for _, each := range l {
		sum += each.count
	}
	return sum
}

// run runs a scenario on a new cluster and prints the results. It leaves no member and no data behind.
func run(ctx context.Context, o options, load scenario, out io.Writer) (losses, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, o.limit, fmt.Errorf("the run exceeded --limit (%v)", o.limit))
	defer cancel()

	if err := checkOpenFiles(load.plan().connections); err != nil {
		return nil, err
	}
	row(out, o.scenario, "%s", load.plan().description)

	planned, err := servers.Plan(o.dir, "tenure", memberCount)
	if err != nil {
		return nil, err
	}
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	c := &cluster{Cluster: planned}
	defer c.Stop()
	if err := c.start(ctx, o.server, fail); err != nil {
		return nil, err
	}
	for _, m := range c.Members {
		row(out, m.Name(), "pid %d, %s", m.Pid(), m.Address())
	}

	if err := applyLoad(ctx, o, load, c, out); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}

	found, err := load.verify(ctx, c)
	for _, each := range found {
		row(out, each.kind, "%d", each.count)
	}
	if err != nil {
		return nil, fmt.Errorf("verification: %w", cmp.Or(context.Cause(ctx), err))
	}

	if found.total() > 0 {
		row(out, "result", "LOSS")
	} else {
		row(out, "result", "no loss")
	}
	return found, nil
}

// applyLoad runs the ramp, the steady phase and the phase after the kill.
func applyLoad(ctx context.Context, o options, load scenario, c *cluster, out io.Writer) error {
	err := measure("ramp", c, out, func() error { return load.rampUp(ctx, c) })
	if err != nil {
		return err
	}

	renewals, err := newProbe(ctx, c, o.limit)
	if err != nil {
		return err
	}
	if err := measure("steady", c, out, func() error { return sleep(ctx, o.steady) }); err != nil {
		return err
	}

	leader, err := c.Leader(ctx, servers.IsEtcdLeader)
	if err != nil {
		return err
	}
	killed := time.Now()
	c.Members[leader].Kill()
	row(out, "killed", "%s", c.Members[leader].Name())

	return measure("after the kill", c, out, func() error {
		if err := renewals.await(ctx, c); err != nil {
			return err
		}
		row(out, "renewals succeed again after", "%.3f s", time.Since(killed).Seconds())
		return sleep(ctx, cmp.Or(o.afterKill, load.plan().ttl+afterTTL))
	})
}

// measure runs one phase, and prints its duration and what each process used.
func measure(phase string, c *cluster, out io.Writer, work func() error) error {
	before, err := sampleUsage(c)
	if err != nil {
		return err
	}
	if err := work(); err != nil {
		return fmt.Errorf("%s: %w", phase, err)
	}
	after, err := sampleUsage(c)
	if err != nil {
		return err
	}

	row(out, phase, "%.1f s", after.at.Sub(before.at).Seconds())
	row(out, "  CPU (cores)", "%s", after.coresSince(before))
	row(out, "  peak RSS (MiB)", "%s", after.peaks())
	return nil
}

func row(out io.Writer, label, format string, values ...any) {
	fmt.Fprintf(out, "%-40s %s\n", label, fmt.Sprintf(format, values...))
}
