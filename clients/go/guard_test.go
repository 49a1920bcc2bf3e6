// Guards as text.

package tenure_test

import (
	"testing"

	"google.golang.org/grpc/metadata"

	tenure "example.org/tenure.git/clients/go"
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
