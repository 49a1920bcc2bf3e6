package main

import (
	"context"
	"errors"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

func briefSettings(t *testing.T, arguments ...string) *settings {
	t.Helper()
	brief := []string{"--dir", t.TempDir(), "--rounds=1", "--duration=50ms", "--warmup=0"}
	s, err := parseFlags(append(brief, arguments...), io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func requireNoData(t *testing.T, s *settings) {
	t.Helper()
	if entries, err := os.ReadDir(s.dir); err != nil || len(entries) > 0 {
		t.Errorf("data was left behind: %v, %v", entries, err)
	}
}

// fakeCluster returns a cluster without processes whose clients call do with their address.
func fakeCluster(size int, do func(address string, work func()) error) *cluster {
	c := &cluster{Cluster: &servers.Cluster{}}
	for i := range size {
		c.Members = append(c.Members, &servers.Member{ClientPort: i + 1})
	}

	c.isLeader = func(_ context.Context, address string) (bool, error) { return address == servers.Loopback(size), nil }
	c.connect = func(_ context.Context, address string, _ []string) (*client, error) {
		return &client{do: func(_ int, work func()) error { return do(address, work) }, close: func() {}}, nil
	}
	return c
}

// This test needs tenured, in the directory TENURE_BIN or else on the PATH.
func TestAllWorkloadsRunOnTenure(t *testing.T) {
	for _, members := range []string{"1", "3"} {
		server := filepath.Join(os.Getenv("TENURE_BIN"), "tenured")
		s := briefSettings(t, "--systems=tenure", "--members", members, "--tenured", server)
		for i := range s.workloads {
			// Few clients keep the test cheap with a debug build on a busy machine.
			s.workloads[i].clients = min(s.workloads[i].clients, 3)
			s.workloads[i].goroutines = min(s.workloads[i].goroutines, 3)
		}

		report, err := compare(t.Context(), s, io.Discard)
		if err != nil {
			t.Fatal(err)
		}

		for i := range allWorkloads {
			got := report.Workloads[i].Systems[0].Median
			if min(got.Rate, got.P50, got.ServerCPU, got.ClientCPU) <= 0 {
				t.Errorf("%s on %s members: %+v", allWorkloads[i], members, got)
			}
		}
		requireNoData(t, s)
	}
}

func TestDriverRunsItsWorkloads(t *testing.T) {
	server := filepath.Join(os.Getenv("TENURE_BIN"), "tenured")
	s := briefSettings(t, "--systems=tenure", "--tenured", server, "--driver", "python3 ../../python/locks.py")

	report, err := compare(t.Context(), s, io.Discard)
	if err != nil {
		t.Fatal(err)
	}

	for i, workload := range driverWorkloads {
		if got := report.Workloads[i].Systems[0].Median; min(got.Rate, got.ServerCPU, got.ClientCPU) <= 0 {
			t.Errorf("%s: %+v", workload, got)
		}
	}
	requireNoData(t, s)
}

func TestFailedDriverEndsTheComparison(t *testing.T) {
	server := filepath.Join(os.Getenv("TENURE_BIN"), "tenured")
	s := briefSettings(t, "--systems=tenure", "--tenured", server, "--driver=false")

	if _, err := compare(t.Context(), s, io.Discard); err == nil || !strings.Contains(err.Error(), "the driver has failed") {
		t.Errorf("got %v", err)
	}
	requireNoData(t, s)
}

func TestSitesShowDistanceAndHangs(t *testing.T) {
	server := filepath.Join(os.Getenv("TENURE_BIN"), "tenured")
	s := briefSettings(t, "--systems=tenure", "--sites", "--round-trip=20ms", "--tenured", server)

	report, err := compare(t.Context(), s, io.Discard)
	if err != nil {
		t.Fatal(err)
	}

	// No commit is faster than a round trip, and no election than half a second.
	if got := report.Sites[0]; min(got.Acquire[0], got.Acquire[1]) < 1 || got.Pause[0] < 0.5 || got.Pause[1] >= report.Hang {
		t.Errorf("got %+v", got)
	}
	requireNoData(t, s)
}

func TestSecondHolderFailsTheMeasurement(t *testing.T) {
	c := fakeCluster(1, func(_ string, work func()) error {
		work()
		return nil
	})

	_, err := workload{clients: 16, goroutines: 1, locks: 1}.measure(t.Context(), c, 0, time.Minute)
	if !errors.Is(err, errOverlap) {
		t.Errorf("got %v, want %v", err, errOverlap)
	}
}

func TestClientErrorFailsTheMeasurement(t *testing.T) {
	refused := errors.New("refused")
	calls := 0
	c := fakeCluster(1, func(string, func()) error {
		if calls++; calls == 5 {
			return refused
		}
		return nil
	})

	_, err := workload{clients: 1, goroutines: 1, locks: 1}.measure(t.Context(), c, 0, time.Minute)
	if !errors.Is(err, refused) {
		t.Errorf("got %v, want %v", err, refused)
	}
}

func TestClientsAreSpreadStartingAtTheLeader(t *testing.T) {
	var lock sync.Mutex
	calls := map[string]int{}
	c := fakeCluster(3, func(address string, _ func()) error {
		lock.Lock()
		defer lock.Unlock()
		calls[address]++
		return nil
	})

	// With a duration in the past, each client locks once to connect and once in the measurement.
	if _, err := (workload{clients: 4, goroutines: 1, locks: 4}).measure(t.Context(), c, 0, -time.Second); err != nil {
		t.Fatal(err)
	}
	if want := map[string]int{servers.Loopback(1): 2, servers.Loopback(2): 2, servers.Loopback(3): 4}; !maps.Equal(calls, want) {
		t.Errorf("got %v, want %v", calls, want)
	}
}

func TestUnusableServersAreExplained(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing")
	for want, arguments := range map[string][]string{
		"Debian package zookeeper":    {"--systems=zookeeper", "--zookeeper-jar", missing},
		"Debian package redis-server": {"--systems=redis", "--redis-server", missing},
		"Debian package etcd-server":  {"--systems=etcd", "--etcd", missing},
		"tenure member 1 exited":      {"--systems=tenure", "--tenured=false"},
	} {
		s := briefSettings(t, arguments...)
		if _, err := compare(t.Context(), s, io.Discard); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: got %v, want %q", arguments, err, want)
		}
		requireNoData(t, s)
	}
}

func TestBadFlagsAreRejected(t *testing.T) {
	for _, line := range []string{
		"--members=2", "--rounds=0", "--duration=0", "--warmup=-1s", "--redis-retry=0", "--systems=",
		"--systems=tenure,consul", "--workloads=all", "--systems=redis --members=3", "tenure",
		"--round-trip=0", "--hang=0", "--systems=redis --sites", "--driver=node --sites",
	} {
		if _, err := parseFlags(strings.Fields(line), io.Discard); err == nil {
			t.Errorf("%s was accepted", line)
		}
	}
}
