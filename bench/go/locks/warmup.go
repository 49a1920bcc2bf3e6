// The unmeasured load that precedes the rounds.

package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"
)

const (
	// settlingRound is the length of one warm-up round. In shorter ones, a rate that still rises would
	// look steady.
	settlingRound = 6 * time.Second
	// A rate has settled once the greatest of the last settledRounds is at most settledRatio times the least.
	settledRounds = 3
	settledRatio  = 1.1
)

// warmUp loads a cluster for its warm-up time, or until its rates have settled if it compiles its code.
func warmUp(ctx context.Context, c *cluster, workloads []workload, progress io.Writer) error {
	run := func(length time.Duration) (rates []float64, err error) {
		for _, workload := range workloads {
			result, err := workload.measure(ctx, c, 0, length/time.Duration(len(workloads)))
			if err != nil {
				return nil, fmt.Errorf("%s failed in the warm-up of workload %s: %w", c.name, workload, err)
			}
			rates = append(rates, result.Rate)
		}
		return rates, nil
	}

	switch {
	case c.warmup == 0:
		return nil
	case c.compiles:
		return settle(run, c.warmup, progress)
	}
	_, err := run(c.warmup)
	return err
}

// settle repeats a round, which returns the rate of each workload, until all have settled. It warns if
// the limit comes first.
func settle(round func(length time.Duration) ([]float64, error), limit time.Duration, progress io.Writer) error {
	var rounds [][]float64
	for left := limit; left > 0; left -= settlingRound {
		rates, err := round(min(left, settlingRound))
		if err != nil {
			return err
		}

		fmt.Fprintf(progress, "warm-up round %d: %.0f locks/s\n", len(rounds)+1, rates)
		if rounds = append(rounds, rates); hasSettled(rounds) {
			return nil
		}
	}

	fmt.Fprintf(progress, "warning: the rates have not settled within %v; raise --jvm-warmup, or use a quiet machine\n", limit)
	return nil
}

func hasSettled(rounds [][]float64) bool {
	if len(rounds) < settledRounds {
		return false
	}

	for workload := range rounds[0] {
		var rates []float64
		for _, round := range rounds[len(rounds)-settledRounds:] {
			rates = append(rates, round[workload])
		}
		if slices.Max(rates) > settledRatio*slices.Min(rates) {
			return false
		}
	}
	return true
}
