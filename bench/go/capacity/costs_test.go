// Benchmarks of what a DNS query and a watcher cost one member. README.md has the command.

package main

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

// startWithService starts one member with the service "fleet", and returns it and its DNS address.
func startWithService(b *testing.B, instances int) (*servers.Member, string) {
	// The second member only reserves a port.
	planned, err := servers.Plan(b.TempDir(), "member", 2)
	mustSucceed(b, err)
	member, dns := planned[0], planned[1].Address()

	server := filepath.Join(cmp.Or(os.Getenv("TENURE_BIN"), "../../../target/release"), "tenured")
	mustSucceed(b, member.Start(append(member.EtcdCommand(server, planned[:1]), "--listen-dns="+dns), func() {}))
	b.Cleanup(func() { servers.Stop(planned[:1]) })

	_, _, err = (&cluster{members: planned[:1]}).leader(b.Context())
	mustSucceed(b, err)
	mustSucceed(b, populate(b.Context(), []string{member.Address()}, fleetService, instances))
	return member, dns
}

func mustSucceed(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}

func usageOf(b *testing.B, member *servers.Member) usage {
	used, err := readUsage(member.Name(), member.Pid())
	mustSucceed(b, err)
	return used
}

func BenchmarkDNSQuery(b *testing.B) {
	// The header, a question for addresses, and an OPT record that allows 1,232 bytes.
	const query = "\x00\x01\x00\x00\x00\x01\x00\x00\x00\x00\x00\x01" +
		"\x05fleet\x07service\x06tenure\x00\x00\x01\x00\x01" +
		"\x00\x00\x29\x04\xd0\x00\x00\x00\x00\x00\x00"
	const answersOffset = 6

	for _, instances := range []int{100, 1_000, 5_000} {
		b.Run(fmt.Sprint(instances), func(b *testing.B) {
			member, address := startWithService(b, instances)
			socket, err := net.Dial("udp", address)
			mustSucceed(b, err)
			defer func() { _ = socket.Close() }()

			response := make([]byte, 1_232)
			ask := func() {
				mustSucceed(b, socket.SetDeadline(time.Now().Add(time.Minute)))
				_, err := socket.Write([]byte(query))
				mustSucceed(b, err)
				_, err = socket.Read(response)
				mustSucceed(b, err)
			}
			ask()

			before := usageOf(b, member)
			for b.Loop() {
				ask()
			}
			b.ReportMetric(float64((usageOf(b, member).cpu-before.cpu).Microseconds())/float64(b.N), "server-µs/op")
			b.ReportMetric(float64(binary.BigEndian.Uint16(response[answersOffset:])), "records")
		})
	}
}

func BenchmarkWatchers(b *testing.B) {
	for _, count := range []int{200, 1_000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			member, _ := startWithService(b, 1_000)
			before := usageOf(b, member)

			streams := make([]instanceWatch, count)
			mustSucceed(b, parallel(b.Context(), count, 64, func(index int) error {
				return streams[index].start(b.Context(), []string{member.Address()}, fleetService)
			}))
			b.ReportMetric(float64(usageOf(b, member).peakKiB-before.peakKiB)/1024, "added-MiB")
		})
	}
}
