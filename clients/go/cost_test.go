// The client's cost of an uncontended lock, and of a change of leader.

package tenure_test

import (
	"context"
	"os"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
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

func TestSuccessorTakesItsTermFromTheReportWithoutACall(t *testing.T) {
	endpoint := start(t).endpoint
	leading, resign := context.WithCancel(t.Context())
	terms, _ := lead(leading, connect(t, endpoint).Election("e"), "a")
	first := next(t, terms)

	var follows, refusesStand atomic.Bool
	db := connect(t, endpoint, tenure.Timeout(3*time.Second), failWhile(&refusesStand, "/Stand"), filterStreams(func(message any) bool {
		response, isReport := message.(*wire.FollowSessionResponse)
		if isReport {
			follows.Store(true)
		}
		// A report from before the candidacy would make the candidate stand again.
		return !isReport || len(response.GetReport().GetAcquisitions()) > 0
	}))
	terms, _ = lead(t.Context(), db.Election("e"), "b")
	awaitCandidates(t, db.Election("e"), 1)
	eventually(t, "the session's stream is open", follows.Load)

	refusesStand.Store(true)
	resign()
	second := next(t, terms)

	equal(t, second.Epoch(), first.Epoch()+1)
	_, err := second.KV().Put(t.Context(), "k", "")
	must(t, err)
}
