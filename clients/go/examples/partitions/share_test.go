// Tests of workers in one process, against the test server.

package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

// patience only keeps a failing test from hanging.
const patience = 60 * time.Second

func init() {
	surplusDelay = 50 * time.Millisecond
	recheckInterval = 100 * time.Millisecond
	stopPatience = 100 * time.Millisecond
	slog.SetDefault(slog.New(slog.NewTextHandler(&hangReports, nil)))
}

// hangCounter discards log records, and counts those about a function that does not return.
type hangCounter struct{ atomic.Int64 }

var hangReports hangCounter

func (c *hangCounter) Write(line []byte) (int, error) {
	if strings.Contains(string(line), "tenure break") && strings.Contains(string(line), "lock=hanging/0") {
		c.Add(1)
	}
	return len(line), nil
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("never happened: " + what)
		}
	}
}

func connect(t *testing.T, endpoint string) *tenure.Client {
	db, err := tenure.Open(endpoint, tenure.TTL(10*time.Minute))
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// join starts a worker, and returns the function that stops it and waits for it.
func join(t *testing.T, db *tenure.Client, name string, count int, work workFunc) (leave func()) {
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- share(ctx, db, name, count, work) }()

	leave = sync.OnceFunc(func() {
		cancel()
		must(t, <-result)
	})
	t.Cleanup(leave)
	return leave
}

// tracker records the token of each partition that one worker serves.
type tracker struct {
	lock   sync.Mutex
	tokens map[int]int64
	// checkpoints counts the guarded writes that succeeded after a cancellation.
	checkpoints atomic.Int64
}

func newTracker() *tracker { return &tracker{tokens: map[int]int64{}} }

func (k *tracker) work(ctx context.Context, partition int, held *tenure.Locked) error {
	k.lock.Lock()
	k.tokens[partition] = held.Token()
	k.lock.Unlock()

	<-ctx.Done()
	if _, err := held.KV().Put(context.WithoutCancel(ctx), fmt.Sprint("checkpoint/", partition), ""); err == nil {
		k.checkpoints.Add(1)
	}

	k.lock.Lock()
	defer k.lock.Unlock()
	maps.DeleteFunc(k.tokens, func(_ int, token int64) bool { return token == held.Token() })
	return nil
}

// await waits until the worker serves so many partitions with tokens above floor, and returns the tokens.
func (k *tracker) await(t *testing.T, count int, floor int64) (tokens map[int]int64) {
	t.Helper()
	eventually(t, fmt.Sprintf("the worker serves %d partitions", count), func() bool {
		k.lock.Lock()
		defer k.lock.Unlock()
		tokens = maps.Clone(k.tokens)
		maps.DeleteFunc(tokens, func(_ int, token int64) bool { return token <= floor })
		return len(tokens) == count
	})
	return tokens
}

func TestQuotasAddUpAndMoveOnlyWhatIsNecessary(t *testing.T) {
	for count := 1; count <= partitionsMax; count++ {
		for workers := 1; workers <= 20; workers++ {
			sum := 0
			for rank := range workers {
				quota := quotaOf(count, workers, rank)
				sum += quota

				// With one more worker, this one has the same rank or, if the other is older, the next.
				if quota-count/workers > 1 || quota < max(quotaOf(count, workers+1, rank), quotaOf(count, workers+1, rank+1)) {
					t.Fatalf("rank %d of %d workers gets %d of %d partitions", rank, workers, quota, count)
				}
			}
			if sum != count {
				t.Fatalf("%d workers get %d of %d partitions", workers, sum, count)
			}
		}
	}
}

func TestSurplusMovesAfterItsCheckpointAndReturnsWhenTheWorkerLeaves(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	first, second := newTracker(), newTracker()
	join(t, connect(t, endpoint), "orders", 7, first.work)
	before := first.await(t, 7, 0)

	leave := join(t, connect(t, endpoint), "orders", 7, second.work)
	second.await(t, 3, 0)
	kept := first.await(t, 4, 0)
	if written := first.checkpoints.Load(); written != 3 {
		t.Fatalf("%d checkpoints were written before the handover, want 3", written)
	}

	// The second client stays open, so its session does not take the membership away.
	leave()
	after := first.await(t, 7, 0)
	for partition, token := range after {
		if _, isKept := kept[partition]; isKept != (token == before[partition]) {
			t.Errorf("partition %d: the token went from %d to %d; kept: %v", partition, before[partition], token, isKept)
		}
	}
}

func TestWorkerJoinsAgainAfterALostSession(t *testing.T) {
	server := tenuretest.New(t)
	db, worker := connect(t, server.Endpoint()), newTracker()
	join(t, db, "orders", 4, worker.work)
	var floor int64
	for _, token := range worker.await(t, 4, 0) {
		floor = max(floor, token)
	}

	server.Advance(time.Hour)

	worker.await(t, 4, floor)
	session, err := db.Session(t.Context())
	must(t, err)
	members, err := db.KV().List(t.Context(), "shares/orders/workers/")
	must(t, err)
	info, err := db.Lock("orders/0").Inspect(t.Context())
	must(t, err)
	if len(members) != 1 || members[0].Lease != session.ID() || info.Holders[0].Session != session.ID() {
		t.Fatalf("the members %v and the holders %v do not share the session %d", members, info.Holders, session.ID())
	}
}

func TestAnotherCountIsRefused(t *testing.T) {
	db, worker := connect(t, tenuretest.New(t).Endpoint()), newTracker()
	join(t, db, "orders", 4, worker.work)
	worker.await(t, 4, 0)

	for count, text := range map[int]string{5: `shares/orders/count is "4", got 5`, 0: "between 1 and 256", 257: "between 1 and 256"} {
		if err := share(t.Context(), db, "orders", count, worker.work); err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want an error with %q", err, text)
		}
	}
}

func TestClosingTheClientEndsTheWorker(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint())
	err := share(t.Context(), db, "orders", 1, func(context.Context, int, *tenure.Locked) error { return db.Close() })
	if !errors.Is(err, tenure.ErrClosed) {
		t.Fatalf("got %v, want %v", err, tenure.ErrClosed)
	}
}

func TestFailedFunctionIsRestartedUnderTheSameToken(t *testing.T) {
	tokens := make(chan int64, 100)
	join(t, connect(t, tenuretest.New(t).Endpoint()), "orders", 1, func(_ context.Context, _ int, held *tenure.Locked) error {
		tokens <- held.Token()
		return errors.New("no database")
	})

	eventually(t, "the function is restarted", func() bool { return len(tokens) >= 2 })
	if first, second := <-tokens, <-tokens; first != second {
		t.Fatalf("the token went from %d to %d", first, second)
	}
}

func TestHangingFunctionIsReportedAndKeepsItsLockUntilThatIsBroken(t *testing.T) {
	server := tenuretest.New(t)
	db := connect(t, server.Endpoint())
	reported := hangReports.Load()
	resume := make(chan struct{})
	defer close(resume)

	ctx, cancel := context.WithCancel(t.Context())
	go share(ctx, db, "hanging", 1, func(context.Context, int, *tenure.Locked) error {
		cancel()
		<-resume
		return nil
	})
	<-ctx.Done()
	successor := newTracker()
	join(t, connect(t, server.Endpoint()), "hanging", 1, successor.work)

	eventually(t, "the function is reported", func() bool { return hangReports.Load() > reported+1 })
	successor.await(t, 0, 0)
	server.BreakLock("hanging/0", "it hangs")
	successor.await(t, 1, 0)
}
