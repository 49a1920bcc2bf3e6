package tenure_test

import (
	"context"
	"errors"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

// open returns a client for the servers that TENURE_ENDPOINTS names, or else for one in this process.
func open(t *testing.T, options ...tenure.Option) (context.Context, *tenure.Client) {
	t.Helper()
	db, err := tenure.Open(cluster(t), options...)
	must(t, err)
	t.Cleanup(func() { must(t, db.Close()) })
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	t.Cleanup(cancel)
	return ctx, db
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestKeys(t *testing.T) {
	ctx, db := open(t)
	revision, err := db.KV().Put(ctx, "go/a", "1")
	must(t, err)
	found, err := db.KV().Get(ctx, "go/a")
	must(t, err)
	if string(found.Value) != "1" || found.Revision != revision {
		t.Fatalf("%+v", found)
	}
	if created, err := db.KV().Create(ctx, "go/a", "2"); created || err != nil {
		t.Fatal(created, err)
	}
	if done, err := db.KV().Replace(ctx, "go/a", "2", revision); !done || err != nil {
		t.Fatal(done, err)
	}
	_, err = db.KV().Delete(ctx, "go/a")
	must(t, err)
	var seen []string
	for change, err := range db.KV().WatchAll(ctx, "go/", revision) {
		must(t, err)
		if seen = append(seen, string(change.Value)); change.Deleted {
			break
		}
	}
	if len(seen) != 2 || seen[0] != "2" {
		t.Fatal(seen)
	}
}

func TestLock(t *testing.T) {
	ctx, db := open(t)
	var guarded *tenure.KV
	err := db.Lock("go/lock").Do(ctx, func(ctx context.Context, held *tenure.Locked) error {
		_, err := db.Lock("go/lock", tenure.Wait(0)).Acquire(ctx)
		if !errors.Is(err, tenure.ErrBusy) {
			t.Errorf("a second holder: %v", err)
		}
		guarded = held.KV()
		_, err = guarded.Put(ctx, "go/step", "1")
		return err
	})
	must(t, err)
	if _, err := guarded.Put(ctx, "go/step", "2"); !errors.Is(err, tenure.ErrStale) {
		t.Fatal(err)
	}
	both, err := db.LockAll([]string{"go/p", "go/q"}).Acquire(ctx)
	must(t, err)
	if len(both.Tokens()) != 2 {
		t.Fatal(both.Tokens())
	}
	must(t, both.Release())
	must(t, both.Release())
	one, err := db.Lock("go/gpu", tenure.Permits(2, 4)).Acquire(ctx)
	must(t, err)
	other, err := db.Lock("go/gpu", tenure.Permits(2, 4)).Acquire(ctx)
	must(t, err)
	must(t, errors.Join(one.Release(), other.Release()))
}

func TestElection(t *testing.T) {
	ctx, db := open(t)
	election := db.Election("go/main")
	err := election.Lead(ctx, tenure.Candidate{ID: "n1", Value: "a"}, func(ctx context.Context, term *tenure.Term) error {
		must(t, term.Proclaim(ctx, "b"))
		leader, err := election.Leader(ctx)
		must(t, err)
		if leader.ID != "n1" || leader.Value != "b" || leader.Epoch != term.Epoch() {
			t.Errorf("%+v", leader)
		}
		return nil
	})
	must(t, err)
	for event, err := range election.Observe(ctx) {
		must(t, err)
		if event.Kind != tenure.Ended && event.Kind != tenure.Vacant {
			t.Fatalf("%+v", event)
		}
		break
	}
}

func TestRegistry(t *testing.T) {
	ctx, db := open(t)
	me, err := db.Register(ctx, tenure.Instance{Service: "go/web", ID: "1", Host: "h", Port: 80})
	must(t, err)
	web, err := db.Resolve(ctx, "go/web")
	must(t, err)
	defer web.Close()
	if found, ok := web.Pick(); !ok || found.Host != "h" || found.Port != 80 {
		t.Fatalf("%+v", found)
	}
	must(t, me.Deregister(ctx))
	for len(web.All()) > 0 {
		if ctx.Err() != nil {
			t.Fatal("the instance is still there")
		}
		time.Sleep(time.Millisecond)
	}
}

func TestLease(t *testing.T) {
	ctx, db := open(t)
	lease, err := db.Lease(ctx, 5*time.Second)
	must(t, err)
	_, err = db.KV().Put(ctx, "go/leased", "1", tenure.WithLease(lease.ID()))
	must(t, err)
	must(t, lease.Close(ctx))
	if found, err := db.KV().Get(ctx, "go/leased"); found != nil || err != nil {
		t.Fatal(found, err)
	}
}
