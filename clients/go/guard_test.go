// Guards as text.

package tenure_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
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

// guardSamples is clients/conformance/guards.json.
type guardSamples struct {
	Grants []struct {
		Locks          []string
		Permits, Of    uint32
		Election, Text string
	}
	Accepted []struct {
		Text   string
		Guards []struct{ Key, Token string }
	}
	Refused   []string
	GuardsMax int `json:"guards_max"`
	BytesMax  int `json:"bytes_max"`
}

func TestGrantsHaveTheSharedGuardTexts(t *testing.T) {
	var samples guardSamples
	readShared(t, "guards.json", &samples)
	db := connect(t, start(t).endpoint)
	holder := regexp.MustCompile(`/holder/[0-9a-f]{16}/[^/=,]+=`)

	for _, sample := range samples.Grants {
		var held *tenure.Held
		switch {
		case sample.Election != "":
			terms, _ := lead(t.Context(), db.Election(sample.Election), "a")
			held = next(t, terms).Held
		case sample.Permits > 0:
			held = acquire(t, db.LockAll(sample.Locks, tenure.Permits(sample.Permits, sample.Of))).Held
		default:
			held = acquire(t, db.LockAll(sample.Locks)).Held
		}

		text := holder.ReplaceAllString(held.Guard(), "/holder/SESSION/OWNER=")
		equal(t, text, strings.ReplaceAll(sample.Text, "TOKEN", fmt.Sprint(held.Token())))
	}
}

func TestGuardsAreParsedLikeTheSharedSamples(t *testing.T) {
	var samples guardSamples
	readShared(t, "guards.json", &samples)
	var compares []*etcd.Compare
	kv := connect(t, tenuretest.New(t).Endpoint(), intercept("/Txn", func(call exchange) error {
		compares = call.in.(*etcd.TxnRequest).GetCompare()
		return call.pass()
	})).KV()

	for _, sample := range samples.Accepted {
		guarded, err := kv.WithGuard(sample.Text)
		must(t, err)
		_, err = guarded.Put(t.Context(), "k", "v")
		is(t, err, tenure.ErrStale)

		equal(t, len(compares), len(sample.Guards))
		for index, guard := range sample.Guards {
			equal(t, string(compares[index].GetKey()), guard.Key)
			equal(t, fmt.Sprint(compares[index].GetCreateRevision()), guard.Token)
		}
	}

	most, longest := strings.Repeat("a=1,", samples.GuardsMax-1)+"a=1", strings.Repeat("a", samples.BytesMax-2)+"=1"
	for _, text := range []string{most, longest} {
		_, err := kv.WithGuard(text)
		must(t, err)
	}
	for _, text := range append(samples.Refused, most+",a=1", "a"+longest) {
		_, err := kv.WithGuard(text)
		mentions(t, err, "guard")
	}
}
