// The command line.

package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

type settings struct {
	systems    []system
	workloads  []workload
	members    int
	rounds     int
	duration   time.Duration
	warmup     time.Duration
	jvmWarmup  time.Duration
	redisRetry time.Duration
	driver     string

	allEndpoints bool
	sites        bool
	roundTrip    time.Duration
	hang         time.Duration

	tenured      string
	tenuredFlags string
	etcd         string
	java         string
	zookeeperJar string
	redis        string

	dir        string
	cpuProfile string
	json       bool
}

// parseFlags returns validated settings. It writes the help text to output.
func parseFlags(arguments []string, output io.Writer) (*settings, error) {
	s := &settings{}
	flags := flag.NewFlagSet("bench-locks", flag.ContinueOnError)
	flags.SetOutput(io.Discard)

	systemNames := flags.String("systems", "tenure,etcd,zookeeper,redis", "systems to compare; redis is skipped with three members")
	workloadNames := flags.String("workloads", "",
		"own: 64 clients, a lock each; goroutines: the same through one client; single: one client; shared: 16 clients, one lock (default all)")
	flags.StringVar(&s.driver, "driver", "", "command that takes the locks through the libraries of another language; see bench/README.md")
	flags.IntVar(&s.members, "members", 1, "members per cluster: 1 or 3")
	flags.IntVar(&s.rounds, "rounds", 6, "measurements per system and workload")
	flags.DurationVar(&s.duration, "duration", 2*time.Second, "length of one measurement")
	flags.DurationVar(&s.warmup, "warmup", 6*time.Second, "unmeasured load per system, divided among the workloads")
	flags.DurationVar(&s.jvmWarmup, "jvm-warmup", 2*time.Minute,
		"longest warm-up of ZooKeeper, which ends once three rounds of 6 s agree within 10 %")
	flags.DurationVar(&s.redisRetry, "redis-retry", 10*time.Millisecond, "pause between attempts on a busy Redis lock")
	flags.BoolVar(&s.allEndpoints, "all-endpoints", false, "give each client of a workload all members instead of one")
	flags.BoolVar(&s.sites, "sites", false, "instead of the workloads, measure three members at three sites, and with one that hangs")
	flags.DurationVar(&s.roundTrip, "round-trip", 40*time.Millisecond, "with --sites: round trip between two sites")
	flags.DurationVar(&s.hang, "hang", 15*time.Second, "with --sites: longest time for which a member hangs")
	flags.StringVar(&s.tenured, "tenured", "tenured", "path of Tenure's server")
	flags.StringVar(&s.tenuredFlags, "tenured-flags", "", "additional flags for Tenure's server, separated by spaces")
	flags.StringVar(&s.etcd, "etcd", "etcd", "path of etcd")
	flags.StringVar(&s.java, "java", "java", "path of the Java runtime")
	flags.StringVar(&s.zookeeperJar, "zookeeper-jar", "/usr/share/java/zookeeper.jar", "path of ZooKeeper's JAR file")
	flags.StringVar(&s.redis, "redis-server", "redis-server", "path of Redis")
	flags.StringVar(&s.dir, "dir", "/var/tmp", "directory on a disk for the servers' temporary data")
	flags.StringVar(&s.cpuProfile, "cpuprofile", "", "file for a CPU profile of the clients, with the tags system and workload")
	flags.BoolVar(&s.json, "json", false, "print JSON, which includes every round, instead of tables")

	err := flags.Parse(arguments)
	if errors.Is(err, flag.ErrHelp) {
		flags.SetOutput(output)
		flags.Usage()
	}
	if err != nil {
		return nil, fmt.Errorf("%w; see --help", err)
	}
	if flags.NArg() > 0 {
		return nil, fmt.Errorf("unexpected argument %q; see --help", flags.Arg(0))
	}

	if s.systems, err = choose("system", *systemNames, allSystems(s)); err != nil {
		return nil, err
	}
	s.workloads = slices.Clone(allWorkloads)
	if s.driver = strings.TrimSpace(s.driver); s.driver != "" {
		s.workloads = driverWorkloads
	}
	if *workloadNames != "" {
		if s.workloads, err = choose("workload", *workloadNames, s.workloads); err != nil {
			return nil, err
		}
	}
	if s.members > 1 || s.sites {
		s.systems = slices.DeleteFunc(s.systems, func(candidate system) bool { return candidate.isLeader == nil })
	}
	return s, s.validate()
}

func (s *settings) validate() error {
	switch {
	case s.members != 1 && s.members != 3:
		return fmt.Errorf("--members must be 1 or 3, got %d", s.members)
	case len(s.systems) == 0:
		return errors.New("redis runs with one member only; use --members 1")
	case s.driver != "" && s.sites:
		return errors.New("--sites measures only the Go libraries; remove --driver")
	case s.rounds < 1:
		return fmt.Errorf("--rounds must be at least 1, got %d", s.rounds)
	case s.duration <= 0:
		return fmt.Errorf("--duration must be positive, got %v", s.duration)
	case s.roundTrip <= 0 || s.hang <= 0 || s.hang > time.Hour:
		return fmt.Errorf("--round-trip and --hang must be positive, and --hang at most 1h, got %v and %v", s.roundTrip, s.hang)
	case s.redisRetry <= 0:
		return fmt.Errorf("--redis-retry must be positive, got %v", s.redisRetry)
	case s.warmup < 0 || s.jvmWarmup < 0:
		return fmt.Errorf("--warmup and --jvm-warmup must not be negative, got %v and %v", s.warmup, s.jvmWarmup)
	}
	return nil
}

// choose returns the items that a comma-separated list names, in their original order.
func choose[T fmt.Stringer](kind, list string, all []T) ([]T, error) {
	names := strings.Split(list, ",")
	for _, name := range names {
		if !slices.ContainsFunc(all, func(item T) bool { return item.String() == name }) {
			return nil, fmt.Errorf("unknown %s %q; expected one of %v", kind, name, all)
		}
	}

	return slices.DeleteFunc(slices.Clone(all), func(item T) bool { return !slices.Contains(names, item.String()) }), nil
}
