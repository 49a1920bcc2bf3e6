// Restores under a running client, and endpoints of several clusters.

package tenure_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	"example.org/tenure.git/clients/go/tenuretest"
)

func withoutClusterID(ctx context.Context) context.Context {
	entries, _ := metadata.FromOutgoingContext(ctx)
	entries.Delete("tenure-cluster-id")
	return metadata.NewOutgoingContext(ctx, entries)
}

// likeEtcd makes a server ignore the cluster ID, and lack the method of probes.
func likeEtcd() []tenure.Option {
	return []tenure.Option{
		intercept("/Probe", func(exchange) error { return status.Error(codes.Unimplemented, "unknown service") }),
		intercept("", func(call exchange) error { return call.send(withoutClusterID(call.ctx)) }),
	}
}

// restore replaces the server's data with the file backup.
func (s *server) restore(flags ...string) {
	s.kill()
	must(s.t, os.RemoveAll(s.data()))
	peer := s.ask("peer")
	s.cli("snapshot", "restore", "backup", "--name=m0", "--data-dir="+s.data(),
		"--initial-advertise-peer-urls="+peer, "--initial-cluster=m0="+peer)
	s.run("http", flags...)
}

func valueOf(t *testing.T, db *tenure.Client, key string) string {
	t.Helper()
	pair, err := db.KV().Get(t.Context(), key)
	must(t, err)
	if pair == nil {
		return ""
	}
	return string(pair.Value)
}

// clusterID returns a server's ID as errors show it.
func clusterID(t *testing.T, s *server) (id string) {
	valueOf(t, connect(t, s.endpoint, intercept("/Range", func(call exchange) error {
		err := call.pass()
		id = fmt.Sprintf("%x", call.out.(*etcd.RangeResponse).GetHeader().GetClusterId())
		return err
	})), "k")
	return id
}

// acrossRestore runs a test with a server whose backup is empty, so that a restore waits for no TTL.
func acrossRestore(t *testing.T, test func(t *testing.T, server *server, db *tenure.Client, isLost func(error))) {
	server := start(t)
	server.cli("snapshot", "save", "backup")
	db, _ := connectMultiplexed(t, server.endpoint)

	test(t, server, db, func(err error) {
		t.Helper()
		mentions(t, err, "lost")
		is(t, err, tenure.ErrClusterChanged)
	})
}

func TestRestoreEndsLocksAndTheirWaiters(t *testing.T) {
	acrossRestore(t, func(t *testing.T, server *server, db *tenure.Client, isLost func(error)) {
		held := acquire(t, db.Lock("job"))
		waiter := background(func() error { return db.Lock("job").Do(t.Context(), nothing) })
		awaitWaiters(t, db.Lock("job"), 1)

		server.restore()
		equal(t, valueOf(t, db, "k"), "")

		isLost(next(t, waiter))
		isLost(held.Check())
		_, err := held.KV().Put(t.Context(), "k", "stale")
		is(t, err, tenure.ErrStale)
		must(t, held.Release())
		equal(t, acquire(t, db.Lock("job")).Token() > held.Token(), true)
	})
}

func TestRestoreEndsLeases(t *testing.T) {
	acrossRestore(t, func(t *testing.T, server *server, db *tenure.Client, isLost func(error)) {
		lease, err := db.Lease(t.Context(), time.Hour)
		must(t, err)

		server.restore()
		equal(t, valueOf(t, db, "k"), "")

		isLost(lease.Check())
		must(t, lease.Close(t.Context()))
	})
}

func TestRestoreEndsWatchesAsCompacted(t *testing.T) {
	acrossRestore(t, func(t *testing.T, server *server, db *tenure.Client, _ func(error)) {
		_, watching := collect(db.KV().Watch(t.Context(), "k", 0))

		server.restore()

		err := next(t, watching)
		is(t, err, tenure.ErrCompacted)
		is(t, err, tenure.ErrClusterChanged)
	})
}

func TestRestoreReplacesATermAndItsObserverFollows(t *testing.T) {
	acrossRestore(t, func(t *testing.T, server *server, db *tenure.Client, isLost func(error)) {
		ctx, election := t.Context(), db.Election("e")
		// After an earlier term, the restore takes the epoch back.
		must(t, election.Lead(ctx, tenure.Candidate{}, nothing))
		terms := make(chan *tenure.Term, 2)
		background(func() error { return election.Run(ctx, tenure.Candidate{}, untilCancelled(terms)) })
		former := next(t, terms)
		events, _ := collect(election.Observe(ctx))
		equal(t, next(t, events).Leader.Token, former.Token())

		server.restore()

		present := next(t, terms)
		isLost(former.Check())
		is(t, former.Proclaim(ctx, "stale"), tenure.ErrStale)
		eventually(t, "the new term is observed", func() bool { return next(t, events).Leader.Token == present.Token() })
	})
}

func TestGrantInTheBackupIsLostAndNotUsedAgain(t *testing.T) {
	server := start(t)
	// The first read has to outlast the server's start and its wait for one TTL.
	db := connect(t, server.endpoint, tenure.TTL(5*time.Second), tenure.Timeout(patience))
	// With a wait limit, a waiter replaces a session that a slow machine has let expire.
	lock := db.Lock("job", tenure.Wait(patience))
	held := acquire(t, lock)
	server.cli("snapshot", "save", "backup")

	server.restore()

	// The deadline may pass while the server waits, so the reason for the loss is open.
	valueOf(t, db, "k")
	mentions(t, held.Check(), "lost")
	_, err := held.KV().Put(t.Context(), "k", "stale")
	is(t, err, tenure.ErrStale)
	equal(t, valueOf(t, db, "k"), "")
	equal(t, acquire(t, lock).Token() > held.Token(), true)
}

func TestFirstWriteAfterARestoreFailsAndFirstReadIsRepeated(t *testing.T) {
	server := start(t)
	writer, reader := connect(t, server.endpoint), connect(t, server.endpoint)
	put(t, writer, "k", "saved")
	server.cli("snapshot", "save", "backup")
	put(t, reader, "k", "lost")

	server.restore()

	equal(t, valueOf(t, reader, "k"), "saved")
	revision, err := writer.KV().Put(t.Context(), "k", "first")
	is(t, err, tenure.ErrClusterChanged)
	is(t, err, tenure.ErrUnavailable)
	equal(t, revision, 0)
	equal(t, valueOf(t, reader, "k"), "saved")
	put(t, writer, "k", "second")
}

func TestRestoreRenewsRegistrationsAndResolvers(t *testing.T) {
	ctx, server := t.Context(), start(t)
	db := connect(t, server.endpoint)
	register := func(id string, port int) *tenure.Registered {
		instance, err := db.Register(ctx, tenure.Instance{Service: "web", ID: id, Port: port, TTL: time.Hour})
		must(t, err)
		return instance
	}
	earlier, drained := register("restarted", 1), register("drained", 2)
	server.cli("snapshot", "save", "backup")
	must(t, earlier.Deregister(ctx))
	register("restarted", 3)
	register("unsaved", 4)
	must(t, drained.Drain(ctx, 0))
	resolver, err := db.Resolve(ctx, "web")
	must(t, err)

	server.restore()

	register("added", 5)
	eventually(t, "the instances are those of before, and the new one", func() bool {
		var ports []int
		for _, instance := range resolver.All() {
			ports = append(ports, instance.Port)
		}
		return fmt.Sprint(ports) == "[5 3 4]"
	})
}

func TestRestoreDropsTheLogin(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	server.cli("user", "add", "root:example", "--role", "root")
	server.cli("auth", "enable")

	// The server refuses the old token anyway, so only the requests show that the client drops it.
	tokens := map[string]string{}
	spy := intercept("/Range", func(call exchange) error {
		entries, _ := metadata.FromOutgoingContext(call.ctx)
		id, token := fmt.Sprint(entries["tenure-cluster-id"]), fmt.Sprint(entries["authorization"])
		tokens[token] = cmp.Or(tokens[token], id)
		equal(t, id, tokens[token])
		return call.pass()
	})
	db := connect(t, server.endpoint, spy, tenure.User("root", "example"))
	put(t, db, "k", "saved")
	server.cli("--user=root:example", "snapshot", "save", "backup")
	put(t, db, "k", "lost")
	equal(t, valueOf(t, db, "k"), "lost")

	server.restore("--bcrypt-cost=4")

	equal(t, valueOf(t, db, "k"), "saved")
	equal(t, len(tokens), 2)
}

func TestOtherClusterIsSkippedWhileAnEndpointIsSilent(t *testing.T) {
	ctx, own, other := t.Context(), start(t), start(t)
	ownID, otherID := clusterID(t, own), clusterID(t, other)
	other.kill()
	db := connect(t, own.endpoint+","+other.endpoint, tenure.Timeout(2*time.Second))
	held := acquire(t, db.Lock("job"))
	other.run("http")
	equal(t, clusterID(t, other), otherID)
	changes, _ := collect(db.KV().Watch(ctx, "k", 0))

	own.kill()
	// A call has an unknown outcome if it is sent before the client notices the closed connection.
	var err error
	eventually(t, "a call is refused", func() bool {
		if _, err = db.KV().Get(ctx, "k"); !errors.Is(err, tenure.ErrUnavailable) {
			is(t, err, tenure.ErrUnknown)
		}
		return errors.Is(err, tenure.ErrUnavailable)
	})
	for _, text := range []string{ownID, otherID} {
		mentions(t, err, text)
	}

	own.run("http")
	eventually(t, "the cluster is back", func() bool { _, err := db.KV().Get(ctx, "k"); return err == nil })
	must(t, held.Check())
	revision := put(t, connect(t, own.endpoint), "k", "v")
	equal(t, next(t, changes).Revision, revision)
}

func TestCallsFailUntilTheClientFollowsARecreatedServer(t *testing.T) {
	const advice = "for one TTL"
	ctx, server, log := t.Context(), start(t), make(lines, 1000)
	db := connect(t, server.endpoint, tenure.TTL(10*time.Second), tenure.Logger(slog.New(slog.NewTextHandler(log, nil))))
	held := acquire(t, db.Lock("job"))
	waiter := background(func() error { return db.Lock("job").Do(ctx, nothing) })
	awaitWaiters(t, db.Lock("job"), 1)
	terms := make(chan *tenure.Term, 2)
	background(func() error { return db.Election("e").Run(ctx, tenure.Candidate{}, untilCancelled(terms)) })
	former := next(t, terms)
	_, watching := collect(db.KV().Watch(ctx, "k", 0))
	_, err := db.Register(ctx, tenure.Instance{Service: "web", TTL: 3 * time.Second})
	must(t, err)

	server.kill()
	must(t, os.RemoveAll(server.data()))
	server.run("http", "--initial-cluster-token=recreated")

	_, reading := db.KV().Get(ctx, "k")
	for _, err := range []error{reading, next(t, waiter), next(t, watching)} {
		mentions(t, err, advice)
	}
	eventually(t, "the lock is lost", func() bool { return held.Check() != nil })
	eventually(t, "the loop logs the advice", func() bool {
		line := next(t, log)
		return strings.Contains(line, "standing again") && strings.Contains(line, advice)
	})

	equal(t, next(t, terms).Token() > former.Token(), true)
	resolver, err := db.Resolve(ctx, "web")
	must(t, err)
	eventually(t, "the instance is registered again", func() bool { return len(resolver.All()) == 1 })
}

func TestClientNeverReturnsToAReplacedCluster(t *testing.T) {
	ctx, server := t.Context(), start(t)
	db := connect(t, server.endpoint)
	valueOf(t, db, "k")
	server.cli("snapshot", "save", "backup")
	server.kill()
	data, aside := server.data(), filepath.Join(server.directory, "aside")
	must(t, os.Rename(data, aside))
	server.restore()
	events, _ := collect(db.Election("e").Observe(ctx))
	next(t, events)
	_, watching := collect(db.KV().Watch(ctx, "k", 0))

	server.kill()
	must(t, os.RemoveAll(data))
	must(t, os.Rename(aside, data))
	server.run("http")

	_, reading := db.KV().Get(ctx, "k")
	for _, err := range []error{reading, next(t, watching)} {
		is(t, err, tenure.ErrClusterChanged)
		mentions(t, err, "which was replaced")
	}
}

func TestServerThatIgnoresTheIDIsFollowedAfterOneTTL(t *testing.T) {
	server := start(t)
	db := connect(t, server.endpoint, append(likeEtcd(), tenure.TTL(2*time.Second))...)
	must(t, db.Lock("job", tenure.Wait(patience)).Do(t.Context(), nothing))

	server.kill()
	must(t, os.RemoveAll(server.data()))
	server.run("http", "--initial-cluster-token=recreated")
	_, err := db.KV().Put(t.Context(), "k", "executed")
	is(t, err, tenure.ErrClusterChanged)
	is(t, err, tenure.ErrUnknown)

	eventually(t, "the client has followed", func() bool {
		pair, err := db.KV().Get(t.Context(), "k")
		return err == nil && string(pair.Value) == "executed"
	})
}

func TestListStartsAgainInAnotherCluster(t *testing.T) {
	var pages atomic.Uint64
	db := connect(t, tenuretest.New(t).Endpoint(), intercept("/Range", func(call exchange) error {
		page, out := pages.Add(1), call.out.(*etcd.RangeResponse)
		if page == 2 {
			return (&split{isSuccessor: true}).refusal()
		}
		out.Header = &etcd.ResponseHeader{ClusterId: min(page, 2), Revision: int64(min(page, 2))}
		out.Kvs, out.More = []*etcd.KeyValue{{Key: fmt.Append(nil, "in ", min(page, 2))}}, page == 1
		return nil
	}))

	pairs, revision, err := db.KV().ListWithRevision(t.Context(), "")
	must(t, err)
	equal(t, len(pairs), 1)
	equal(t, pairs[0].Key, "in 2")
	equal(t, revision, 2)
}

func TestWriteIsRepeatedIfAMemberIsNotServing(t *testing.T) {
	refusal, _ := status.New(codes.Unavailable, "tenure: this member is not serving clients yet").
		WithDetails(&errdetails.ErrorInfo{Domain: "tenure", Reason: "NOT_SERVING"})
	waiting, serving := tenuretest.New(t).Endpoint(), tenuretest.New(t).Endpoint()
	refuse := tenure.Dialing(grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if strings.HasSuffix(connection.Target(), waiting) {
			return refusal.Err()
		}
		return invoke(ctx, method, in, out, connection, options...)
	}))

	put(t, connect(t, waiting+","+serving, refuse), "k", "v")
	equal(t, valueOf(t, connect(t, serving), "k"), "v")

	_, err := connect(t, waiting, refuse, tenure.Timeout(200*time.Millisecond)).KV().Put(t.Context(), "k", "v")
	is(t, err, tenure.ErrUnavailable)
	equal(t, errors.Is(err, tenure.ErrUnknown), false)
}

func TestMultiplexedCallIsRefusedByAnotherCluster(t *testing.T) {
	var misdirect atomic.Bool
	server := start(t)
	db, spy := connectMultiplexed(t, server.endpoint, intercept("/Acquire", func(call exchange) error {
		if !misdirect.Load() {
			return call.pass()
		}
		return call.send(metadata.AppendToOutgoingContext(withoutClusterID(call.ctx), "tenure-cluster-id", "1"))
	}))
	equal[any](t, spy.clusterID.Load(), clusterID(t, server))
	responses := spy.responses.Load()

	misdirect.Store(true)
	_, err := db.Lock("job", tenure.Wait(0)).Acquire(t.Context())

	is(t, err, tenure.ErrClusterChanged)
	is(t, err, tenure.ErrUnavailable)
	mentions(t, err, "found cluster "+clusterID(t, server))
	equal(t, spy.responses.Load() > responses, true)
}

func TestWatchOfARunningClusterEndsWhenTheClientLeavesIt(t *testing.T) {
	var moved atomic.Bool
	db := connect(t, start(t).endpoint, tenure.IdleInterval(time.Hour), intercept("/Range", func(call exchange) error {
		if !moved.Load() {
			return call.pass()
		}
		return (&split{isSuccessor: true}).refusal()
	}))
	changes, watching := collect(db.KV().Watch(t.Context(), "k", 0))
	put(t, db, "k", "v")
	next(t, changes)

	moved.Store(true)
	_, err := db.KV().Get(t.Context(), "k")
	is(t, err, tenure.ErrClusterChanged)

	is(t, next(t, watching), tenure.ErrCompacted)
}
