package tenuretest_test

import (
	"errors"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestLockIsLostWhenFakeClockAdvances(t *testing.T) {
	server := tenuretest.New(t)
	db, err := tenure.Open(server.Endpoint())
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	held, err := db.Lock("jobs/nightly").Acquire(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := held.KV().Put(t.Context(), "step", "1"); err != nil {
		t.Fatal(err)
	}
	server.Advance(time.Minute)
	var lost *tenure.LostError
	if err := held.Check(); !errors.As(err, &lost) {
		t.Fatal(err)
	}
	if _, err := held.KV().Put(t.Context(), "step", "2"); !errors.Is(err, tenure.ErrStale) {
		t.Fatal(err)
	}
	later, err := db.Lock("jobs/nightly", tenure.Wait(5*time.Second)).Acquire(t.Context())
	if err != nil || later.Token() <= held.Token() {
		t.Fatal(later, err)
	}
}
