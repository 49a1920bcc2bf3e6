// Command restarted is the application that clients/conformance/restarts deploys.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const ttl = 4 * time.Second

func main() {
	db, err := tenure.Open("", tenure.TTL(ttl))
	if err != nil {
		log.Fatal(err)
	}
	terminated, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	go func() {
		for range time.Tick(200 * time.Millisecond) {
			if err := runIfDue(db, os.Args[1]); err != nil && !errors.Is(err, tenure.ErrClosed) {
				log.Fatal(err)
			}
		}
	}()

	<-terminated.Done()
	grace, cancel := context.WithTimeout(context.Background(), 4*ttl)
	defer cancel()
	if err := db.Shutdown(grace); err != nil {
		log.Fatal(err)
	}
}

func runIfDue(db *tenure.Client, name string) error {
	ctx := context.Background()
	due, err := db.KV().Get(ctx, name)
	if err != nil || due == nil {
		return err
	}
	slot, err := strconv.ParseInt(string(due.Value), 10, 64)
	if err != nil {
		return err
	}

	once := tenure.Once{Slot: time.Unix(slot, 0), Retry: true}
	_, _, err = db.Lock(name).DoOnce(ctx, once, func(_ context.Context, held *tenure.Locked, _ tenure.Run) error {
		fmt.Println("start", slot, os.Getpid())
		defer fmt.Println("end", slot, os.Getpid())

		time.Sleep(ttl * 3 / 2)
		_, err := held.KV().Put(ctx, name+"/result", "done")
		return err
	})
	return err
}
