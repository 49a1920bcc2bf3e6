// A cluster that loses its history but keeps its ID.

package tenure_test

import (
	"os"
	"testing"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

const fixedSkip = "--revision-skip=1000"

// startRevertible starts a server, and keeps a copy of its first data. Its tokens repeat after a revert.
func startRevertible(t *testing.T) *server {
	s := start(t, fixedSkip)
	s.kill()
	must(t, os.CopyFS(s.data()+".first", os.DirFS(s.data())))
	s.run("http", fixedSkip)
	valueOf(t, connect(t, s.endpoint), "ready")
	return s
}

// revert restarts the server with its first data. Existing clients cannot reach it during prepare.
func (s *server) revert(prepare func()) {
	s.kill()
	must(s.t, os.RemoveAll(s.data()))
	must(s.t, os.Rename(s.data()+".first", s.data()))

	endpoint := s.endpoint
	s.endpoint = s.freeAddress()
	s.run("http", fixedSkip)
	_, err := connect(s.t, s.endpoint).KV().Get(s.t.Context(), "ready")
	must(s.t, err)
	prepare()
	s.kill()

	s.endpoint = endpoint
	s.run("http", fixedSkip)
}

func TestWatchesFailIfTheRevisionWentBack(t *testing.T) {
	ctx, server := t.Context(), startRevertible(t)
	db := connect(t, server.endpoint)
	put(t, db, "k", "1")
	revision := put(t, db, "k", "2")
	_, running := collect(db.KV().Watch(ctx, "k", 0))

	server.revert(func() {})

	is(t, next(t, running), tenure.ErrCompacted)
	_, late := collect(db.KV().Watch(ctx, "k", revision))
	is(t, next(t, late), tenure.ErrCompacted)

	changes, _ := collect(db.KV().Watch(ctx, "k", 0))
	put(t, db, "k", "3")
	equal(t, string(next(t, changes).Value), "3")
}

func TestWatchFailsIfTheRevisionJumpedOverALostOne(t *testing.T) {
	server := startRevertible(t)
	db := connect(t, server.endpoint)
	for range 5 {
		put(t, db, "other", "")
	}
	changes, running := collect(db.KV().Watch(t.Context(), "k", 0))
	put(t, db, "k", "lost")
	next(t, changes)

	server.revert(func() {
		server.kill()
		server.run("http")
		must(t, acquire(t, connect(t, server.endpoint).Lock("job")).Release())
	})

	is(t, next(t, running), tenure.ErrCompacted)
}

func TestWatchContinuesOnALaggingMember(t *testing.T) {
	db := connect(t, start(t).endpoint, filterStreams(func(message any) bool {
		if response, ok := message.(*etcd.WatchResponse); ok && response.GetCreated() {
			response.Header.Revision = 1
		}
		return true
	}))

	changes, _ := collect(db.KV().Watch(t.Context(), "k", put(t, db, "k", "1")))
	put(t, db, "k", "2")
	equal(t, string(next(t, changes).Value), "2")
}

func TestObserversNoticeAnotherHistoryOfTheSameLength(t *testing.T) {
	ctx, server := t.Context(), startRevertible(t)
	fill := func(id string) {
		server.post("/v3/lease/grant", `{"ID":1,"TTL":600}`)
		server.post("/v1/elections/stand", `{"name":"e","session_id":1,"candidate_id":%q}`, id)
		server.post("/v1/registry/register", `{"registration":{"service":"web","id":%q,"incarnation":1,"ttl_s":600}}`, id)
	}
	fill("old")
	db := connect(t, server.endpoint)
	resolver, err := db.Resolve(ctx, "web")
	must(t, err)
	events, _ := collect(db.Election("e").Observe(ctx))
	equal(t, next(t, events).Leader.ID, "old")

	server.revert(func() { fill("new") })

	t.Run("election", func(t *testing.T) { equal(t, next(t, events).Leader.ID, "new") })
	eventually(t, "only the new instance is known", func() bool {
		all := resolver.All()
		return len(all) == 1 && all[0].ID == "new"
	})
}
