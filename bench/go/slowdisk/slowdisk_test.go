package main

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

// The test binary launches the servers, as the command does.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == launchCommand {
		fail(launch(os.Args[2], os.Args[3:]), 1)
	}
	os.Exit(m.Run())
}

// This test needs tenured, in the directory TENURE_BIN or else on the PATH.
func TestSlowSyncsDelayWritesAndTheFailover(t *testing.T) {
	const sync = 500 * time.Millisecond
	s := &settings{dir: t.TempDir(), duration: 4 * time.Second, failoverLimit: time.Minute}

	held, failover, err := measure(t.Context(), s, filepath.Join(os.Getenv("TENURE_BIN"), "tenured"), sync, true)
	if err != nil {
		t.Fatal(err)
	}

	if writes := held.writes.Load(); writes == 0 || writes > writers*int64(s.duration/sync) {
		t.Errorf("%d writes do not fit syncs of %v", writes, sync)
	}
	if held.longestRenewal == 0 || held.lost.Load() > 0 {
		t.Errorf("%d leases were lost; the longest renewal took %v", held.lost.Load(), held.longestRenewal)
	}
	if failover < 2*sync || failover == s.failoverLimit {
		t.Errorf("the failover took %v", failover)
	}
}
