// What a limit for waiting covers.

package tenure_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

// waitForBoth requests the lock "job" and the election "e" in the background.
func waitForBoth(ctx context.Context, db *tenure.Client, limit time.Duration) []<-chan error {
	return []<-chan error{
		background(func() error { return db.Lock("job", tenure.Wait(limit)).Do(ctx, nothing) }),
		background(func() error { return db.Election("e").WithWait(limit).Lead(ctx, tenure.Candidate{}, nothing) }),
	}
}

func TestWaiterWithALimitOutlastsItsSession(t *testing.T) {
	server := tenuretest.New(t)
	db, other := connect(t, server.Endpoint()), connect(t, server.Endpoint())
	acquire(t, other.Lock("job"))
	terms, _ := lead(t.Context(), other.Election("e"), "other")
	next(t, terms)

	limited := waitForBoth(t.Context(), db, 24*time.Hour)
	unlimited := background(func() error { return db.Lock("job").Do(t.Context(), nothing) })
	awaitWaiters(t, other.Lock("job"), 2)
	awaitCandidates(t, other.Election("e"), 1)
	server.Advance(time.Hour)

	mentions(t, next(t, unlimited), "lost")
	for _, result := range limited {
		must(t, next(t, result))
	}
}

func TestWaitLimitEndsAnOutageBeforeTheClientsTimeout(t *testing.T) {
	endpoint, cut := tenuretest.New(t).Endpoint(), func(exchange) error { return errCut }
	opening := connect(t, endpoint, tenure.Timeout(time.Hour), intercept("/Open", cut))
	requesting := connect(t, endpoint, tenure.Timeout(time.Hour), intercept("/Acquire", cut), intercept("/Stand", cut))
	_, err := requesting.Session(t.Context())
	must(t, err)

	for want, results := range map[error][]<-chan error{
		tenure.ErrUnavailable: waitForBoth(t.Context(), opening, 2*time.Second),
		tenure.ErrUnknown:     waitForBoth(t.Context(), requesting, 2*time.Second),
	} {
		for _, result := range results {
			err := next(t, result)
			is(t, err, want)
			mentions(t, err, "cut by the test")
		}
	}
}

func TestHoldersAndWaitersWithALimitOutlastAFullQuota(t *testing.T) {
	ctx, server := t.Context(), start(t, "--quota-backend-bytes=200000", "--compact-when-full=false")
	var refusals atomic.Int32
	count := intercept("", func(call exchange) error {
		err := call.pass()
		if err != nil {
			refusals.Add(1)
		}
		return err
	})
	db, late := connect(t, server.endpoint, count), connect(t, server.endpoint, count)
	held := acquire(t, db.Lock("held"))
	queued := background(func() error { return db.Lock("held").Do(ctx, nothing) })
	awaitWaiters(t, db.Lock("held"), 1)
	// The alarm would clear itself after a refused value of more than a tenth of the quota.
	eventually(t, "the quota is full", func() bool {
		_, err := db.KV().Put(ctx, "ballast", strings.Repeat("x", 10000))
		return err != nil
	})

	session, err := db.Session(ctx)
	must(t, err)
	must(t, tenure.Renew(session))
	must(t, held.Release())
	must(t, next(t, queued))
	for _, lock := range []*tenure.Lock{db.Lock("job"), late.Lock("job"), db.Lock("job", tenure.Wait(100*time.Millisecond))} {
		refused, _ := errors.AsType[*tenure.RefusedError](lock.Do(ctx, nothing))
		equal(t, refused != nil && refused.Reason == "QUOTA", true)
	}

	refusals.Store(0)
	results := append(waitForBoth(ctx, db, time.Hour), waitForBoth(ctx, late, time.Hour)...)
	eventually(t, "the waiters are refused repeatedly", func() bool { return refusals.Load() > 8 || len(results[0]) > 0 })
	_, revision, err := db.KV().ListWithRevision(ctx, "ballast")
	must(t, err)
	server.post("/v3/kv/compaction", `{"revision":%d}`, revision)
	for _, result := range results {
		must(t, next(t, result))
	}
}

func TestWaitLimitCoversTheRecordOfAJob(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.Timeout(time.Hour), intercept("", func(exchange) error { return errCut }))
	err := next(t, background(func() error {
		work := func(context.Context, *tenure.Locked, tenure.Run) error { return nil }
		_, _, err := db.Lock("job", tenure.Wait(0)).DoOnce(t.Context(), tenure.Once{Per: time.Hour}, work)
		return err
	}))

	is(t, err, tenure.ErrUnavailable)
	mentions(t, err, "cut by the test")
}
