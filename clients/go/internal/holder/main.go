// Command holder holds locks for the test that the guard protects data
// (server/tests/faults/fencing). Set TENURE_HOLDERS to its path there.
//
// It adds elements to sets under locks. It does not look whether it still holds them, because that is
// the purpose of the guard.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strings"
	"sync/atomic"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const (
	sets = 3
	ttl  = 2 * time.Second
	// thoughtMax is the longest time between reading and writing a set.
	thoughtMax = 60 * time.Millisecond
)

func main() {
	words := strings.Split(os.Getenv("TENURE_HOLDER"), " ")
	number, life, guarded, path, endpoints := words[0], words[1], words[3] == "true", words[4], words[5:]
	rand.Shuffle(len(endpoints), func(i, j int) { endpoints[i], endpoints[j] = endpoints[j], endpoints[i] })
	journal, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		panic(err)
	}
	db, err := tenure.Open(strings.Join(endpoints, ","), tenure.TTL(ttl), tenure.Timeout(5*time.Second))
	if err != nil {
		panic(err)
	}
	var over atomic.Bool
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		over.Store(true)
	}()
	for made := 1; !over.Load(); made++ {
		if add(db, journal, fmt.Sprintf("%s.%s-%d", number, life, made), guarded) != nil {
			time.Sleep(20 * time.Millisecond)
		}
	}
}

// add adds an element to a set.
func add(db *tenure.Client, journal *os.File, element string, guarded bool) error {
	ctx := context.Background()
	set := rand.IntN(sets)
	key := fmt.Sprintf("set %d", set)
	held, err := db.Lock(key, tenure.Wait(20*time.Second)).Acquire(ctx)
	if err != nil {
		return err
	}
	defer held.Release()
	found, err := db.KV().Get(ctx, key)
	if err != nil {
		return err
	}
	before := ""
	if found != nil {
		before = string(found.Value)
	}
	note := func(what string, revision int64) {
		// In a single write, so that a killed holder leaves no partial line.
		fmt.Fprintf(journal, "%s %d %s %d %d\n", what, set, element, held.Token(), revision)
	}
	note("Holds", 0)
	time.Sleep(rand.N(thoughtMax))
	kv := db.KV()
	if guarded {
		kv = held.KV()
	}
	revision, err := kv.Put(ctx, key, before+" "+element)
	switch {
	case err == nil:
		note("Wrote", revision)
	case errors.Is(err, tenure.ErrStale):
		note("Refused", 0)
	case errors.Is(err, tenure.ErrUnknown):
		note("Unsure", 0)
	}
	return err
}
