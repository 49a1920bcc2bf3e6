// Examples for the package documentation. They need a cluster, so they are compiled but not run.

package tenure_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

// client stands for the result of Open.
var client *tenure.Client

func Example() {
	db, err := tenure.Open("10.0.0.7:2379,10.0.0.8:2379")
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()

	err = db.Lock("jobs/nightly").Do(context.Background(), func(ctx context.Context, held *tenure.Locked) error {
		// The write is refused once another client may hold the lock.
		_, err := held.KV().Put(ctx, "jobs/nightly/step", "7")
		return err
	})
	if err != nil {
		log.Print(err)
	}
}

func ExampleLock_Acquire() {
	held, err := client.Lock("cache/refresh", tenure.Wait(0)).Acquire(context.Background())
	if errors.Is(err, tenure.ErrBusy) {
		return
	}
	if err != nil {
		log.Fatal(err)
	}
	defer held.Release()

	for page := 0; page < 100 && held.Check() == nil; page++ {
		fmt.Println("refreshing page", page, "with token", held.Token())
	}
}

func ExampleLock_DoOnce() {
	run, ran, err := client.Lock("jobs/report").DoOnce(context.Background(), tenure.Once{Per: time.Hour},
		func(_ context.Context, _ *tenure.Locked, run tenure.Run) error {
			fmt.Println("writing the report for", run.Slot)
			return nil
		})
	if err != nil {
		log.Fatal(err)
	}
	if !ran {
		fmt.Println("already started on", run.Host)
	}
}

func ExampleHoldAtMost() {
	lock := client.Lock("jobs/cleanup", tenure.HoldAtMost(10*time.Minute))
	err := lock.Do(context.Background(), func(ctx context.Context, held *tenure.Locked) error {
		_, err := held.KV().DeleteAll(ctx, "done/")
		return err
	})
	if lost, ok := errors.AsType[*tenure.LostError](err); ok {
		fmt.Println("the cleanup was interrupted:", lost.Reason)
	}
}

func ExampleElection_Run() {
	candidate := tenure.Candidate{ID: "n1", Value: "10.0.0.7:5432"}
	err := client.Election("db/main").Run(context.Background(), candidate, func(ctx context.Context, term *tenure.Term) error {
		fmt.Println("leading in epoch", term.Epoch())

		select {
		case successor := <-term.Handover():
			fmt.Println("handing over to", successor)
		case <-ctx.Done():
			fmt.Println("stopping:", context.Cause(ctx))
		}
		return nil
	})
	log.Print(err)
}

func ExampleElection_Observe() {
	for event, err := range client.Election("db/main").Observe(context.Background()) {
		if err != nil {
			log.Fatal(err)
		}
		if event.Kind == tenure.Started {
			fmt.Println("the leader is at", event.Leader.Value)
		}
	}
}

func ExampleClient_Register() {
	ctx := context.Background()
	instance, err := client.Register(ctx, tenure.Instance{Service: "web", Port: 8080})
	if err != nil {
		log.Fatal(err)
	}
	defer instance.Deregister(ctx)

	// Serve requests here.
}

func ExampleClient_Resolve() {
	web, err := client.Resolve(context.Background(), "web")
	if err != nil {
		log.Fatal(err)
	}
	defer web.Close()

	if instance, ok := web.Pick(); ok {
		fmt.Println("connecting to", instance.Host, instance.Port)
	}
}

func ExampleKV_Txn() {
	result, err := client.KV().Txn(context.Background(), tenure.Txn{
		If:   []tenure.Condition{tenure.Exists("todo/7")},
		Then: []tenure.Op{tenure.OpDelete("todo/7"), tenure.OpPut("done/7", "ok")},
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("moved:", result.Succeeded)
}

func ExampleKV_WatchAll() {
	ctx := context.Background()
	pairs, revision, err := client.KV().ListWithRevision(ctx, "todo/")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(len(pairs), "tasks")

	for change, err := range client.KV().WatchAll(ctx, "todo/", revision) {
		if err != nil {
			// After ErrCompacted, list again.
			log.Fatal(err)
		}
		fmt.Println(change.Key, "deleted:", change.Deleted)
	}
}

// This program is started by "tenure lock db/schema -- ./migrate".
func ExampleKV_WithGuard() {
	kv, err := client.KV().WithGuard(os.Getenv("TENURE_GUARD"))
	if err != nil {
		log.Fatal(err)
	}

	if _, err := kv.Put(context.Background(), "schema/version", "2"); err != nil {
		// ErrStale means that the lock was lost.
		log.Fatal(err)
	}
}
