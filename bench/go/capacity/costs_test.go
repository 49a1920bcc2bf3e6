// The benchmark of what watchers cost one member. README.md has the command.

package main

import (
	"cmp"
	"os"
	"path/filepath"
	"testing"

	"example.org/tenure.git/bench/go/internal/servers"
)

func mustSucceed(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

func BenchmarkWatchers(b *testing.B) {
	const instances, watchers = 1_000, 1_000

	c, err := servers.Plan(b.TempDir(), "tenure", 1)
	mustSucceed(b, err)
	defer c.Stop()
	member := c.Members[0]
	server := filepath.Join(cmp.Or(os.Getenv("TENURE_BIN"), "../../../target/release"), "tenured")
	mustSucceed(b, c.Start(servers.EtcdCommand(server), func(err error) { b.Error(err) }))
	_, err = c.Leader(b.Context(), servers.IsEtcdLeader)
	mustSucceed(b, err)

	endpoints := []string{member.Address()}
	mustSucceed(b, populate(b.Context(), endpoints, fleetService, instances))
	before, err := readUsage(member.Name(), member.Pid())
	mustSucceed(b, err)

	streams := make([]instanceWatch, watchers)
	mustSucceed(b, parallel(b.Context(), watchers, concurrency, func(index int) error {
		return streams[index].start(b.Context(), endpoints, fleetService)
	}))
	after, err := readUsage(member.Name(), member.Pid())
	mustSucceed(b, err)
	b.ReportMetric(float64(after.peakKiB-before.peakKiB)/1024, "added-MiB")
}
