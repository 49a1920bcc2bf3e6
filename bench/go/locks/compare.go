// The order of a comparison: start, warm-up, interleaved rounds, cleanup.

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/pprof"
	"slices"

	"example.org/tenure.git/bench/go/internal/servers"
)

// compare runs the whole comparison. It leaves no server and no data behind.
func compare(ctx context.Context, s *settings, progress io.Writer) (_ *report, err error) {
	for _, system := range s.systems {
		if missing := system.installed(); missing != nil {
			err = errors.Join(err, fmt.Errorf("cannot run %s: %w", system, missing))
		}
	}
	if err != nil {
		return nil, err
	}
	if s.sites {
		return compareSites(ctx, s, progress)
	}

	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	var clusters []*cluster
	for _, system := range s.systems {
		fmt.Fprintf(progress, "starting %s, then warming it up for at most %v\n", system, system.warmup)
		c := &cluster{system: system, allEndpoints: s.allEndpoints}
		if c.Cluster, err = servers.Plan(s.dir, c.name, s.members); err != nil {
			return nil, err
		}
		defer c.Stop()

		if err := c.start(ctx, fail); err != nil {
			return nil, err
		}
		if s.driver != "" {
			if c.driver, err = startDriver(ctx, s.driver, c); err != nil {
				return nil, err
			}
			defer c.driver.stop()
		}
		if err := warmUp(ctx, c, s.workloads, progress); err != nil {
			return nil, err
		}
		clusters = append(clusters, c)
	}

	if s.cpuProfile != "" {
		file, err := os.Create(s.cpuProfile)
		if err != nil {
			return nil, err
		}
		defer file.Close()

		if err := pprof.StartCPUProfile(file); err != nil {
			return nil, err
		}
		defer pprof.StopCPUProfile()
	}
	return runRounds(ctx, s, clusters, progress)
}

func runRounds(ctx context.Context, s *settings, clusters []*cluster, progress io.Writer) (*report, error) {
	samples := map[series][]sample{}
	for round := range s.rounds {
		for _, workload := range s.workloads {
			for _, c := range rotated(clusters, round) {
				var result sample
				var err error
				pprof.Do(ctx, pprof.Labels("system", c.name, "workload", workload.name), func(ctx context.Context) {
					result, err = workload.measure(ctx, c, round, s.duration)
				})
				if err != nil {
					return nil, fmt.Errorf("%s failed in round %d of workload %s: %w", c.name, round+1, workload, err)
				}

				key := series{workload: workload.name, system: c.name}
				samples[key] = append(samples[key], result)
				fmt.Fprintf(progress, "round %d/%d  %-10s  %-9s %7.0f locks/s\n", round+1, s.rounds, workload, c.name, result.Rate)
			}
		}
	}
	return newReport(s, samples), nil
}

// rotated returns the items, starting with the one at steps modulo their number.
func rotated[T any](items []T, steps int) []T {
	first := steps % len(items)
	return slices.Concat(items[first:], items[:first])
}
