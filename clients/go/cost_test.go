// The client's cost of an uncontended lock.

package tenure_test

import (
	"os"
	"strconv"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

func BenchmarkFreeLock(b *testing.B) {
	db := connect(b, start(b).endpoint)
	lock, limited := db.Lock("job"), db.Lock("job", tenure.Wait(time.Minute))
	measure := func(name string, cycle func() error) {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if err := cycle(); err != nil {
					b.Fatal(err)
				}
			}
		})
	}

	ctx := b.Context()
	measure("Do", func() error { return lock.Do(ctx, nothing) })
	measure("Wait", func() error { return limited.Do(ctx, nothing) })
	measure("Acquire", func() error {
		held, err := lock.Acquire(ctx)
		if err != nil {
			return err
		}
		return held.Release()
	})
}

func TestFreeLockNeedsFewAllocationsAndStillNamesItsProcess(t *testing.T) {
	lock := connect(t, start(t).endpoint).Lock("job")

	// The first calls are unary, and the race detector adds allocations.
	eventually(t, "a lock takes at most 100 allocations", func() bool {
		return testing.AllocsPerRun(10, func() { must(t, lock.Do(t.Context(), nothing)) }) <= 100
	})

	acquire(t, lock)
	equal(t, inspect(t, lock).Holders[0].Labels["pid"], strconv.Itoa(os.Getpid()))
}
