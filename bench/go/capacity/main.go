// Command capacity puts three members under the load of one use, kills the leader, and verifies that
// no live client lost anything. README.md describes the method.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// Exit codes.
const (
	exitLoss    = 1
	exitFailure = 2
)

// scaleMax keeps a mistyped scale from exhausting the machine's memory.
const scaleMax = 10

// concurrency is the number of requests in flight while the load is built up.
const concurrency = 64

// options are the settings of one run.
type options struct {
	scenario string
	server   string
	dir      string
	scale    float64
	steady   time.Duration
	limit    time.Duration

	// afterKill follows from the scenario's TTL, and interval is Patroni's loop, unless a test shortens them.
	afterKill time.Duration
	interval  time.Duration
}

func main() {
	o, err := parse(os.Args[1:])
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	exitOn(err)

	load, err := newScenario(o)
	exitOn(err)

	// The handlers stay until the exit, so that a second signal cannot interrupt the cleanup.
	signal.Ignore(syscall.SIGPIPE)
	ctx, _ := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	found, err := run(ctx, o, load, os.Stdout)
	exitOn(err)

	if found.total() > 0 {
		os.Exit(exitLoss)
	}
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "capacity:", err)
		os.Exit(exitFailure)
	}
}

// parse reads and checks the command line.
func parse(arguments []string) (options, error) {
	var o options
	flags := flag.NewFlagSet("capacity", flag.ContinueOnError)
	flags.StringVar(&o.scenario, "scenario", "", "locks, patroni, registry or watchers")
	flags.StringVar(&o.server, "server", "tenured", "the server program")
	flags.StringVar(&o.dir, "dir", os.TempDir(), "where the members' temporary directory is created")
	flags.Float64Var(&o.scale, "scale", 1, "fraction of the full size")
	flags.DurationVar(&o.steady, "steady", 30*time.Second, "duration of the steady phase")
	flags.DurationVar(&o.limit, "limit", 5*time.Minute, "time limit of the whole run")
	if err := flags.Parse(arguments); err != nil {
		return o, err
	}

	switch {
	case flags.NArg() > 0:
		return o, fmt.Errorf("unexpected argument %q; see --help", flags.Arg(0))
	case !(o.scale > 0 && o.scale <= scaleMax):
		return o, fmt.Errorf("--scale must be above 0 and at most %d, got %v", scaleMax, o.scale)
	case o.steady <= 0 || o.steady >= o.limit:
		return o, fmt.Errorf("--steady must be positive and below --limit (%v), got %v", o.limit, o.steady)
	}
	return o, nil
}

// scaled returns a full size at the run's scale, and at least 1.
func (o options) scaled(full int) int {
	return max(int(math.Round(float64(full)*o.scale)), 1)
}

func newScenario(o options) (scenario, error) {
	switch o.scenario {
	case "locks":
		return newLocks(o), nil
	case "patroni":
		return newPatroni(o), nil
	case "registry":
		return newRegistry(o), nil
	case "watchers":
		return newWatchers(o), nil
	}
	return nil, fmt.Errorf("--scenario must be locks, patroni, registry or watchers, got %q", o.scenario)
}
