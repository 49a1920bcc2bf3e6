// The figures of one measurement, and their medians over rounds.

package main

import (
	"slices"
	"time"
)

// sample is the result of one measurement. A latency covers acquisition and release; CPU is per lock.
type sample struct {
	Rate      float64 `json:"locks_per_second"`
	P50       float64 `json:"p50_ms,omitempty"`
	P99       float64 `json:"p99_ms,omitempty"`
	Max       float64 `json:"max_ms,omitempty"`
	ServerCPU float64 `json:"server_cpu_us"`
	ClientCPU float64 `json:"client_cpu_us"`
}

// newSample summarizes a measurement. It sorts latencies, which must not be empty.
func newSample(latencies []time.Duration, elapsed time.Duration, used usage) sample {
	slices.Sort(latencies)

	s := newRateSample(len(latencies), elapsed, used)
	s.P50 = in(time.Millisecond, percentile(latencies, 50))
	s.P99 = in(time.Millisecond, percentile(latencies, 99))
	s.Max = in(time.Millisecond, percentile(latencies, 100))
	return s
}

func newRateSample(locks int, elapsed time.Duration, used usage) sample {
	return sample{
		Rate:      float64(locks) / elapsed.Seconds(),
		ServerCPU: in(time.Microsecond, used.servers) / float64(locks),
		ClientCPU: in(time.Microsecond, used.clients) / float64(locks),
	}
}

func in(unit, value time.Duration) float64 { return float64(value) / float64(unit) }

// percentile returns the smallest value that at least percent of the values do not exceed.
func percentile(sorted []time.Duration, percent int) time.Duration {
	rank := (len(sorted)*percent + 99) / 100
	return sorted[rank-1]
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// medianSample returns the median of each figure separately.
func medianSample(rounds []sample) sample {
	of := func(figure func(sample) float64) float64 {
		var values []float64
		for _, round := range rounds {
			values = append(values, figure(round))
		}
		return median(values)
	}

	return sample{
		Rate:      of(func(s sample) float64 { return s.Rate }),
		P50:       of(func(s sample) float64 { return s.P50 }),
		P99:       of(func(s sample) float64 { return s.P99 }),
		Max:       of(func(s sample) float64 { return s.Max }),
		ServerCPU: of(func(s sample) float64 { return s.ServerCPU }),
		ClientCPU: of(func(s sample) float64 { return s.ClientCPU }),
	}
}

// ratio is the distribution of one system's rate divided by another's in the same round.
type ratio struct {
	Median float64 `json:"median"`
	Min    float64 `json:"min"`
	Max    float64 `json:"max"`
}

// rateRatio pairs the rounds, so that a change in the machine's speed affects both sides alike.
func rateRatio(ours, theirs []sample) *ratio {
	var ratios []float64
	for round := range ours {
		ratios = append(ratios, ours[round].Rate/theirs[round].Rate)
	}
	return &ratio{Median: median(ratios), Min: slices.Min(ratios), Max: slices.Max(ratios)}
}
