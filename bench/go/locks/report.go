// The results as tables or JSON.

package main

import (
	"encoding/json"
	"fmt"
	"io"
	"runtime"
	"text/tabwriter"
)

// series identifies the rounds of one workload on one system.
type series struct {
	workload string
	system   string
}

type report struct {
	Members   int              `json:"members"`
	Rounds    int              `json:"rounds"`
	Seconds   float64          `json:"duration_seconds"`
	Cores     int              `json:"cores"`
	Workloads []workloadResult `json:"workloads"`

	// These are set with --sites.
	RoundTrip float64      `json:"round_trip_ms,omitempty"`
	Hang      float64      `json:"hang_seconds,omitempty"`
	Sites     []siteResult `json:"sites,omitempty"`
}

type workloadResult struct {
	Name    string         `json:"name"`
	Title   string         `json:"title"`
	Systems []systemResult `json:"systems"`
}

type systemResult struct {
	Name   string `json:"name"`
	Median sample `json:"median"`
	// TenureRatio is nil for Tenure itself, and if Tenure was not measured.
	TenureRatio *ratio   `json:"tenure_ratio,omitempty"`
	Rounds      []sample `json:"rounds"`
}

func newReport(s *settings, samples map[series][]sample) *report {
	r := &report{Members: s.members, Rounds: s.rounds, Seconds: s.duration.Seconds(), Cores: runtime.NumCPU()}
	for _, workload := range s.workloads {
		tenureRounds := samples[series{workload: workload.name, system: tenureName}]

		var systems []systemResult
		for _, system := range s.systems {
			rounds := samples[series{workload: workload.name, system: system.name}]
			result := systemResult{Name: system.name, Median: medianSample(rounds), Rounds: rounds}
			if tenureRounds != nil && system.name != tenureName {
				result.TenureRatio = rateRatio(tenureRounds, rounds)
			}
			systems = append(systems, result)
		}
		r.Workloads = append(r.Workloads, workloadResult{Name: workload.name, Title: workload.title, Systems: systems})
	}
	return r
}

func (r *report) writeJSON(output io.Writer) error {
	encoder := json.NewEncoder(output)
	encoder.SetIndent("", "  ")
	return encoder.Encode(r)
}

func (r *report) writeTable(output io.Writer) error {
	table := tabwriter.NewWriter(output, 0, 0, 2, ' ', tabwriter.AlignRight)
	if r.Sites != nil {
		r.writeSites(table)
		return table.Flush()
	}

	fmt.Fprintf(table, "members: %d, cores: %d, rounds: %d of %g s. Figures are medians; CPU is per lock.\n", r.Members, r.Cores, r.Rounds, r.Seconds)

	for _, workload := range r.Workloads {
		fmt.Fprintf(table, "\n%s\n", workload.Title)
		fmt.Fprintln(table, "system\tlocks/s\ttenure/system (range)\tp50 ms\tp99 ms\tmax ms\tserver CPU µs\tclient CPU µs\t")

		for _, system := range workload.Systems {
			comparison := "-"
			if ratio := system.TenureRatio; ratio != nil {
				comparison = fmt.Sprintf("%.2f (%.2f-%.2f)", ratio.Median, ratio.Min, ratio.Max)
			}

			m := system.Median
			latencies := "-\t-\t-"
			if m.Max > 0 {
				latencies = fmt.Sprintf("%.2f\t%.2f\t%.1f", m.P50, m.P99, m.Max)
			}
			fmt.Fprintf(table, "%s\t%.0f\t%s\t%s\t%.0f\t%.0f\t\n", system.Name, m.Rate, comparison, latencies, m.ServerCPU, m.ClientCPU)
		}
	}
	return table.Flush()
}

func (r *report) writeSites(table io.Writer) {
	fmt.Fprintf(table, "Time to acquire in round trips of %g ms, and the longest pause of any client.\n\n", r.RoundTrip)
	fmt.Fprintln(table, "system\tat the leader's site\tat another site\thung leader\thung follower\t")

	for _, result := range r.Sites {
		fmt.Fprintf(table, "%s\t%.2f\t%.2f\t", result.System, result.Acquire[0], result.Acquire[1])
		for _, pause := range result.Pause {
			if pause < r.Hang {
				fmt.Fprintf(table, "%.2f s\t", pause)
			} else {
				fmt.Fprintf(table, "over %g s\t", r.Hang)
			}
		}
		fmt.Fprintln(table)
	}
}
