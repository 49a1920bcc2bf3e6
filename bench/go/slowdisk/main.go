// Command slowdisk measures what slow syncs do to leases and elections, on three members of each
// server that takes etcd's flags. bench/README.md describes the method.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

type settings struct {
	programs []string
	syncs    []time.Duration
	scopes   []string
	dir      string
	duration time.Duration
	// failoverLimit is the longest wait for a write after the leader was killed.
	failoverLimit time.Duration
}

func main() {
	if len(os.Args) > 1 && os.Args[1] == launchCommand {
		fail(launch(os.Args[2], os.Args[3:]), 1)
	}

	settings, err := parseFlags(os.Args[1:])
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	fail(err, 2)

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err = run(ctx, settings, os.Stdout)
	stop()
	fail(err, 1)
}

func fail(err error, code int) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(code)
	}
}

func parseFlags(arguments []string) (*settings, error) {
	s := &settings{}
	flags := flag.NewFlagSet("slowdisk", flag.ContinueOnError)
	programs := flags.String("servers", "tenured,etcd", "the servers to compare")
	syncs := flags.String("syncs", "100ms,400ms,1s,2s", "the times to add to each sync")
	scopes := flags.String("slow", "one,all", "which members are slow: one, all or both in turn")
	flags.StringVar(&s.dir, "dir", "/var/tmp", "directory for the members' data")
	flags.DurationVar(&s.duration, "duration", 20*time.Second, "time for which leases are held under load")
	flags.DurationVar(&s.failoverLimit, "failover-limit", 30*time.Second, "longest wait for a new leader")
	if err := flags.Parse(arguments); err != nil {
		return nil, err
	}

	s.programs = strings.Split(*programs, ",")
	s.scopes = strings.Split(*scopes, ",")
	for _, scope := range s.scopes {
		if scope != "one" && scope != "all" {
			return nil, fmt.Errorf("--slow takes one or all, got %q", scope)
		}
	}
	for text := range strings.SplitSeq(*syncs, ",") {
		sync, err := time.ParseDuration(text)
		if err != nil {
			return nil, fmt.Errorf("--syncs: %w", err)
		}
		s.syncs = append(s.syncs, sync)
	}
	return s, nil
}

// run prints a row for each sync time, scope and server. The servers alternate.
func run(ctx context.Context, s *settings, out io.Writer) error {
	const row = "%-6v %-5v %-10v %7v %7v %10v %12v %16v %9v\n"
	fmt.Fprintf(out, row, "sync", "slow", "server", "writes", "reads", "elections", "leases lost", "longest renewal", "failover")

	for _, sync := range s.syncs {
		for _, scope := range s.scopes {
			for _, program := range s.programs {
				held, failover, err := measure(ctx, s, program, sync, scope == "all")
				if err != nil {
					return fmt.Errorf("%s, syncs of %v on %s: %w", program, sync, scope, err)
				}

				replaced := failover.Round(10 * time.Millisecond).String()
				if failover >= s.failoverLimit {
					replaced = ">" + s.failoverLimit.String()
				}
				fmt.Fprintf(out, row, sync, scope, filepath.Base(program), held.writes.Load(), held.reads.Load(),
					held.elections, held.lost.Load(), held.longestRenewal.Round(time.Millisecond), replaced)
			}
		}
	}
	return nil
}

// measure holds leases under load on a new cluster, and then kills its leader. If one member is slow,
// that is the leader at first, and a survivor of the kill.
func measure(ctx context.Context, s *settings, program string, sync time.Duration, allSlow bool) (*holding, time.Duration, error) {
	planned, err := servers.Plan(s.dir, filepath.Base(program), 3)
	if err != nil {
		return nil, 0, err
	}
	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)

	c := &cluster{Cluster: planned}
	defer c.stop()
	if err := c.start(ctx, program, abort); err != nil {
		return nil, 0, err
	}
	slowDown := func(one int) {
		for i, m := range c.members {
			m.disk.delay.Store(0)
			if allSlow || i == one {
				m.disk.delay.Store(int64(sync))
			}
		}
	}

	held, err := hold(ctx, c, s.duration, slowDown)
	if err != nil {
		return nil, 0, err
	}
	failover, err := failOver(ctx, c, s.failoverLimit, slowDown)
	return held, failover, err
}
