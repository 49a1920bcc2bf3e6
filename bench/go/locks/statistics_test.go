package main

import (
	"slices"
	"testing"
	"time"
)

func TestMedian(t *testing.T) {
	for want, values := range map[float64][]float64{7: {7}, 2: {90, 1, 2}, 2.5: {90, 3, 1, 2}} {
		if got := median(values); got != want {
			t.Errorf("median(%v) = %v, want %v", values, got, want)
		}
	}
}

func TestPercentileRoundsTheRankUp(t *testing.T) {
	for percent, want := range map[int]time.Duration{1: 10, 33: 10, 34: 20, 50: 20, 99: 30, 100: 30} {
		if got := percentile([]time.Duration{10, 20, 30}, percent); got != want {
			t.Errorf("percentile %d = %v, want %v", percent, got, want)
		}
	}
}

func TestSampleOfUnsortedLatencies(t *testing.T) {
	var latencies []time.Duration
	for i := 200; i > 0; i-- {
		latencies = append(latencies, time.Duration(i)*time.Millisecond)
	}

	got := newSample(latencies, 4*time.Second, usage{servers: time.Second, clients: time.Millisecond})
	want := sample{Rate: 50, P50: 100, P99: 198, Max: 200, ServerCPU: 5000, ClientCPU: 5}
	if got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestMedianSampleTreatsFiguresSeparately(t *testing.T) {
	got := medianSample([]sample{{1, 20, 9, 40, 0, 60}, {0, 2, 3, 0, 50, 0}, {10, 0, 0, 4, 5, 6}})
	if want := (sample{1, 2, 3, 4, 5, 6}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestReportDividesTenureByTheSameRound(t *testing.T) {
	s := &settings{systems: []system{{name: tenureName}, {name: "etcd"}}, workloads: []workload{{name: "own"}}}
	systems := newReport(s, map[series][]sample{
		{"own", tenureName}: {{Rate: 100}, {Rate: 200}, {Rate: 900}},
		{"own", "etcd"}:     {{Rate: 25}, {Rate: 400}, {Rate: 300}},
	}).Workloads[0].Systems

	// The ratio of the medians would be 2/3.
	if got, want := *systems[1].TenureRatio, (ratio{Median: 3, Min: 0.5, Max: 4}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if systems[0].TenureRatio != nil {
		t.Error("Tenure is compared with itself")
	}
}

func TestOrderRotates(t *testing.T) {
	for round, want := range [][]int{{1, 2, 3}, {2, 3, 1}, {3, 1, 2}, {1, 2, 3}} {
		if got := rotated([]int{1, 2, 3}, round); !slices.Equal(got, want) {
			t.Errorf("round %d: got %v, want %v", round, got, want)
		}
	}
}
