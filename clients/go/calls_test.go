// Queries, time limits, transactions, lists and watches.

package tenure_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestHolderIsNamedByHostAndProcess(t *testing.T) {
	ctx, db := open(t)
	host, _ := os.Hostname()
	process := fmt.Sprintf("%s:%d", host, os.Getpid())
	lock := db.Lock(t.Name(), tenure.Wait(0))
	held := acquire(t, lock)

	equal(t, inspect(t, lock).Holders[0].String(), process)
	mentions(t, lock.Do(ctx, nothing), process)
	for _, want := range []bool{true, false} {
		current, err := lock.CheckToken(ctx, held.Token())
		must(t, err)
		equal(t, current, want)
		must(t, held.Release())
	}
}

func TestWaiterLeavesTheQueueAtItsLimit(t *testing.T) {
	ctx, db := open(t)
	held := acquire(t, db.Lock(t.Name()))
	is(t, db.Lock(t.Name(), tenure.Wait(50*time.Millisecond)).Do(ctx, nothing), tenure.ErrBusy)
	awaitWaiters(t, db.Lock(t.Name()), 0)

	patient := background(func() error { return db.Lock(t.Name(), tenure.Wait(math.MaxInt64)).Do(ctx, nothing) })
	awaitWaiters(t, db.Lock(t.Name()), 1)
	must(t, held.Release())
	must(t, next(t, patient))
}

func TestWaitLimitCoversOpeningTheSession(t *testing.T) {
	ctx, endpoint := t.Context(), tenuretest.New(t).Endpoint()
	for _, request := range []func(*tenure.Client) error{
		func(db *tenure.Client) error { return db.Lock("job", tenure.Wait(time.Hour)).Do(ctx, nothing) },
		func(db *tenure.Client) error {
			return db.Election("e").WithWait(time.Hour).Lead(ctx, tenure.Candidate{}, nothing)
		},
	} {
		// Each call to open a session has its own key, so the outage outlasts the first one.
		var firstKey string
		db := connect(t, endpoint, tenure.Timeout(time.Second), intercept("/Open", func(call exchange) error {
			key := call.in.(*wire.OpenSessionRequest).GetClientKey()
			if firstKey = cmp.Or(firstKey, key); key == firstKey {
				return errCut
			}
			return call.pass()
		}))
		must(t, request(db))
	}

	db := connect(t, endpoint, tenure.Timeout(50*time.Millisecond), intercept("/Open", func(exchange) error { return errCut }))
	is(t, db.Lock("job", tenure.Wait(200*time.Millisecond)).Do(ctx, nothing), tenure.ErrUnknown)
	is(t, db.Lock("job").Do(ctx, nothing), tenure.ErrUnknown)
}

func awaitCandidates(t *testing.T, election *tenure.Election, count int) {
	t.Helper()
	eventually(t, "the candidates wait", func() bool {
		candidates, err := election.Candidates(t.Context())
		return err == nil && len(candidates) == count
	})
}

func TestOneCandidateIDLeadsInTurn(t *testing.T) {
	ctx, db := open(t)
	election := db.Election(t.Name())
	leading, resign := context.WithCancel(ctx)
	terms, _ := lead(leading, election.WithWait(0), "host")
	first := next(t, terms)
	second, _ := lead(ctx, election, "host")

	for _, id := range []string{"host", "other"} {
		is(t, election.WithWait(50*time.Millisecond).Run(ctx, tenure.Candidate{ID: id}, nothing), tenure.ErrBusy)
	}
	awaitCandidates(t, election, 0)
	must(t, first.Check())

	resign()
	equal(t, next(t, second).Epoch(), first.Epoch()+1)
}

func TestDurationsAreRoundedUp(t *testing.T) {
	const span = 10500 * time.Millisecond
	sent := make(chan int64, 10)
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.TTL(span), intercept("", func(call exchange) error {
		switch in := call.in.(type) {
		case *wire.OpenSessionRequest:
			sent <- in.GetTtl()
		case *wire.AcquireLockRequest:
			sent <- in.GetDelayS()
		case *etcd.LeaseGrantRequest:
			sent <- in.GetTTL()
		case *wire.RegisterRequest:
			sent <- in.GetRegistration().GetTtlS()
		case *wire.SetInstanceRequest:
			sent <- in.GetDrain().GetDeadlineS()
		}
		return call.pass()
	}))

	acquire(t, db.Lock("job", tenure.Delay(span)))
	_, leaseErr := db.Lease(t.Context(), span)
	_, putErr := db.KV().PutFor(t.Context(), "k", "", span)
	me, err := db.Register(t.Context(), tenure.Instance{Service: "web", TTL: span})
	must(t, errors.Join(leaseErr, putErr, err))
	must(t, me.Drain(t.Context(), span))

	for range 6 {
		equal(t, next(t, sent), 11)
	}
}

func TestDrainedInstanceReceivesNoTraffic(t *testing.T) {
	ctx, db := open(t)
	me, err := db.Register(ctx, tenure.Instance{Service: t.Name(), Port: 80})
	must(t, err)
	instances, err := db.Resolve(ctx, t.Name())
	must(t, err)

	must(t, me.Drain(ctx, time.Minute))
	eventually(t, "the instance is drained", func() bool { return len(instances.All()) == 0 })
	must(t, me.Undrain(ctx))
	eventually(t, "the instance is back", func() bool { return len(instances.All()) == 1 })

	must(t, me.Deregister(ctx))
	mentions(t, me.Drain(ctx, 0), "no longer")
}

func TestTransactionRunsOneBranchUnderItsGuard(t *testing.T) {
	ctx, db := open(t)
	held := acquire(t, db.Lock(t.Name()))
	revision := put(t, db, "txn/from", "5")
	move := tenure.Txn{
		If: []tenure.Condition{
			tenure.Exists("txn/from"), tenure.Missing("txn/to"),
			tenure.ValueIs("txn/from", tenure.Less, "6"), tenure.CreatedIs("txn/from", tenure.Equal, revision),
		},
		Then: []tenure.Op{tenure.OpDelete("txn/from"), tenure.OpPut("txn/to", "5")},
		Else: []tenure.Op{tenure.OpGet("txn/to"), tenure.OpList("txn/"), tenure.OpDeleteAll("txn/")},
	}

	moved, err := held.KV().Txn(ctx, move)
	must(t, err)
	equal(t, moved.Succeeded, true)
	equal(t, moved.Results[0].Deleted, 1)

	must(t, held.Release())
	_, err = held.KV().Txn(ctx, move)
	is(t, err, tenure.ErrStale)

	again, err := db.KV().Txn(ctx, move)
	must(t, err)
	equal(t, again.Succeeded, false)
	equal(t, again.Results[0].Pairs[0].Revision, moved.Revision)
	equal(t, len(again.Results[1].Pairs), 1)

	_, err = db.KV().Txn(ctx, tenure.Txn{Then: make([]tenure.Op, 1)})
	mentions(t, err, "empty")
}

func TestListIsOfOneRevisionThatAWatchContinues(t *testing.T) {
	endpoints := cluster(t)
	writer := connect(t, endpoints)
	for batch := range 12 {
		var puts []tenure.Op
		for key := range 100 {
			puts = append(puts, tenure.OpPut(fmt.Sprintf("list/%d/%d", batch, key), ""))
		}
		_, err := writer.KV().Txn(t.Context(), tenure.Txn{Then: puts})
		must(t, err)
	}
	put(t, writer, "list/z", "0")
	var pages atomic.Int32
	db := connect(t, endpoints, intercept("/Range", func(call exchange) error {
		defer put(t, writer, "list/z", fmt.Sprint(pages.Add(1)))
		return call.pass()
	}))

	pairs, revision, err := db.KV().ListWithRevision(t.Context(), "list/")
	must(t, err)
	equal(t, len(pairs), 1201)
	equal(t, string(pairs[1200].Value), "0")
	changes, _ := collect(writer.KV().WatchAll(t.Context(), "list/", revision))
	equal(t, string(next(t, changes).Value), "1")
}

func TestBinaryPrefixSelectsOnlyItsKeys(t *testing.T) {
	ctx, db := open(t)
	put(t, db, "binary/\x80\xff1", "")
	put(t, db, "binary/\x81", "")

	pairs, err := db.KV().List(ctx, "binary/\x80\xff")
	must(t, err)
	equal(t, len(pairs), 1)
}

func TestWatchStartsWhenItIsCreated(t *testing.T) {
	ctx, db := open(t)
	watch := db.KV().Watch(ctx, t.Name(), 0)
	revision := put(t, db, t.Name(), "")

	for range 2 {
		changes, _ := collect(watch)
		equal(t, next(t, changes).Revision, revision)
	}
}

func TestInvalidSettingsAreRefused(t *testing.T) {
	for text, option := range map[string]tenure.Option{
		"clear text": tenure.TLSFiles("", "", ""), "cannot read the CA": tenure.TLSFiles("missing", "", ""),
		"together": tenure.TLSFiles("", "cert", ""), "positive": tenure.Timeout(0),
	} {
		_, err := tenure.Open("http://db", option)
		mentions(t, err, text)
	}

	// Open does not connect.
	connect(t, "db, ::1,[::1]:1,HTTPS://db/,unix:/run/db\r\n")
	_, err := connect(t, cluster(t)).Lock("\xff").Acquire(t.Context())
	mentions(t, err, "UTF-8")
}
