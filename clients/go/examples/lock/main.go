// Command lock runs a job on one machine only, however many start it.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

func main() {
	db, err := tenure.Open("")
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()
	lock := db.Lock("jobs/nightly", tenure.Wait(5*time.Second))
	err = lock.Do(context.Background(), func(ctx context.Context, held *tenure.Locked) error {
		fmt.Printf("running under token %d, %v left\n", held.Token(), held.Remaining().Round(time.Second))
		// Refused once somebody else may hold the lock.
		_, err := held.KV().Put(ctx, "jobs/nightly/step", "7")
		return err
	})
	if errors.Is(err, tenure.ErrBusy) {
		fmt.Println("another process holds the lock")
	} else if err != nil {
		log.Fatal(err)
	}
}
