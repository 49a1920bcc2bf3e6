// What an uncontended lock costs the client.

package tenure_test

import (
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
