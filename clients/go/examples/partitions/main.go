// Command partitions shares the partitions of a workload with all other copies of itself.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

func main() {
	count := flag.Int("partitions", 8, "number of partitions; the same for all workers")
	duration := flag.Duration("for", 3*time.Second, "how long to work")
	flag.Parse()

	if err := run(*count, *duration); err != nil {
		log.Fatal(err)
	}
}

func run(count int, duration time.Duration) error {
	db, err := tenure.Open("")
	if err != nil {
		return err
	}
	defer db.Shutdown(context.Background())

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, duration)
	defer cancel()

	return share(ctx, db, "orders", count, consume)
}

// consume stands for real work: it continues from the partition's checkpoint, and counts seconds.
func consume(ctx context.Context, partition int, held *tenure.Locked) error {
	key := fmt.Sprint("orders/checkpoint/", partition)
	checkpoint, err := held.KV().Get(ctx, key)
	if err != nil {
		return err
	}

	position := 0
	if checkpoint != nil {
		if position, err = strconv.Atoi(string(checkpoint.Value)); err != nil {
			return fmt.Errorf("cannot decode the value of %s: %w", key, err)
		}
	}
	log.Printf("partition %d: starting at %d with token %d", partition, position, held.Token())

	for ctx.Err() == nil {
		select {
		case <-time.After(time.Second):
			position++
		case <-ctx.Done():
		}
	}

	// The guard holds until this function returns, unless the lock was lost.
	log.Printf("partition %d: stopping at %d", partition, position)
	_, err = held.KV().Put(context.WithoutCancel(ctx), key, strconv.Itoa(position))
	return err
}
