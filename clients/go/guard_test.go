// Guards as text.

package tenure_test

import (
	"testing"

	"google.golang.org/grpc/metadata"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestGuardOfSeveralLocksWorksAsMetadata(t *testing.T) {
	db := connect(t, start(t).endpoint)
	held := acquire(t, db.LockAll([]string{"a", "b"}))
	guarded := metadata.AppendToOutgoingContext(t.Context(), "tenure-guard", held.Guard())

	_, err := db.KV().Put(guarded, "k", "held")
	must(t, err)

	must(t, held.Release())
	_, err = db.KV().Put(guarded, "k", "released")
	is(t, err, tenure.ErrStale)
}

func TestGuardAsTextProtectsWritesOfAnotherClient(t *testing.T) {
	for _, endpoint := range []string{tenuretest.New(t).Endpoint(), start(t).endpoint} {
		held := acquire(t, connect(t, endpoint).LockAll([]string{"jobs/a", "b=1,%+ä"}))
		kv, err := connect(t, endpoint).KV().WithGuard(held.Guard())
		must(t, err)

		_, err = kv.Put(t.Context(), "k", "held")
		must(t, err)

		must(t, held.Release())
		_, err = kv.Put(t.Context(), "k", "released")
		is(t, err, tenure.ErrStale)
	}
}

func TestMalformedGuardIsRefused(t *testing.T) {
	kv := connect(t, tenuretest.New(t).Endpoint()).KV()
	for _, guard := range []string{"", "a", "=1", "a=", "a=0", "a=-4", "a=1,", "a%2=1", "a b=1", "a=1\nb=2", "a=99999999999999999999"} {
		_, err := kv.WithGuard(guard)
		mentions(t, err, "guard")
	}
}
