// A foreign cluster among the endpoints, while the client's own serves, elects a leader, or is gone.

package tenure_test

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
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
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

const ownCluster, foreignCluster = 1, 2

// split simulates three endpoints: a member of the own cluster, a foreign one, and a second own member.
type split struct {
	endpoints               []string
	isSuccessor             bool
	firstIsDown, lastIsDown atomic.Bool
	// unreadyProbes is the number of probes that an election still lasts.
	unreadyProbes atomic.Int32
}

// connect returns a client that has pinned the own cluster.
func (s *split) connect(t *testing.T, options ...tenure.Option) *tenure.Client {
	for range 3 {
		s.endpoints = append(s.endpoints, tenuretest.New(t).Endpoint())
	}
	options = append(options, tenure.OrderedEndpoints(), tenure.Dialing(grpc.WithChainUnaryInterceptor(s.respond)))
	db := connect(t, strings.Join(s.endpoints, ","), options...)

	equal(t, valueOf(t, db, "cluster"), strconv.Itoa(ownCluster))
	return db
}

func (s *split) respond(
	ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	isAt := func(index int) bool { return strings.HasSuffix(connection.Target(), s.endpoints[index]) }
	entries, _ := metadata.FromOutgoingContext(ctx)
	id := uint64(ownCluster)
	switch {
	case isAt(0) && s.firstIsDown.Load(), isAt(2) && s.lastIsDown.Load():
		return errCut
	case isAt(1) && strings.Join(entries["tenure-cluster-id"], "") == strconv.Itoa(ownCluster):
		return s.refusal()
	case isAt(1):
		id = foreignCluster
	}

	switch out := out.(type) {
	case *wire.ProbeResponse:
		out.Ready = s.unreadyProbes.Add(-1) < 0
	case *etcd.RangeResponse:
		out.Header = &etcd.ResponseHeader{ClusterId: id, Revision: 1}
		out.Kvs = []*etcd.KeyValue{{Value: strconv.AppendUint(nil, id, 10)}}
	default:
		return invoke(ctx, method, in, out, connection, options...)
	}
	return nil
}

func (s *split) refusal() error {
	info := &errdetails.ErrorInfo{
		Reason: "CLUSTER_CHANGED", Metadata: map[string]string{"cluster_id": strconv.Itoa(foreignCluster)},
	}
	if s.isSuccessor {
		info.Metadata["successor"] = "true"
	}
	refusal, _ := status.New(codes.FailedPrecondition, "another cluster").WithDetails(info)
	return refusal.Err()
}

func TestClientStaysWithItsClusterThroughAnElection(t *testing.T) {
	var members split
	db := members.connect(t)

	members.firstIsDown.Store(true)
	members.unreadyProbes.Store(3)

	equal(t, valueOf(t, db, "cluster"), strconv.Itoa(ownCluster))
}

func TestClusterSeenBesideTheOwnIsAdoptedOnlyAsItsSuccessor(t *testing.T) {
	meetings := map[string]func(*split, *tenure.Client){
		"call": func(members *split, db *tenure.Client) {
			members.firstIsDown.Store(true)
			valueOf(t, db, "cluster")
		},
		"probe": func(_ *split, db *tenure.Client) {
			_, err := db.Register(t.Context(), tenure.Instance{Service: "web"})
			must(t, err)
		},
	}
	for _, meet := range meetings {
		successor := &split{isSuccessor: true}
		db := successor.connect(t, tenure.Timeout(time.Second))
		meet(successor, db)
		eventually(t, "the successor is adopted", func() bool { return readsForeignCluster(t.Context(), db) })

		stray := &split{}
		db = stray.connect(t, tenure.Timeout(time.Second))
		meet(stray, db)
		eventually(t, "the other cluster is noted", func() bool { return tenure.IsUnrelated(db, foreignCluster) })
		stray.firstIsDown.Store(true)
		stray.lastIsDown.Store(true)
		_, err := db.KV().Get(t.Context(), "cluster")
		mentions(t, err, "found cluster 2, which has served beside it")
	}
}

func readsForeignCluster(ctx context.Context, db *tenure.Client) bool {
	pair, err := db.KV().Get(ctx, "cluster")
	return err == nil && string(pair.Value) == strconv.Itoa(foreignCluster)
}

// atProbes handles the probes of one endpoint.
func atProbes(endpoint string, handle func(exchange) error) tenure.Option {
	return tenure.Dialing(grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		call := exchange{ctx, in, out, func(ctx context.Context) error { return invoke(ctx, method, in, out, connection, options...) }}
		if !strings.HasSuffix(method, "/Probe") || !strings.HasSuffix(connection.Target(), endpoint) {
			return call.pass()
		}
		return handle(call)
	}))
}

func isTwoClusters(t *testing.T, err error) {
	t.Helper()
	if refused, ok := errors.AsType[*tenure.RefusedError](err); !ok || refused.Reason != "TWO_CLUSTERS" {
		t.Fatalf("got %v, want a refusal for TWO_CLUSTERS", err)
	}
}

func TestNothingIsGrantedWhileTwoClustersServe(t *testing.T) {
	ctx, own, other, log := t.Context(), start(t), start(t), make(lines, 100)
	slow := atProbes(other.endpoint, func(call exchange) error {
		time.Sleep(100 * time.Millisecond)
		return call.pass()
	})
	db := connect(t, own.endpoint+","+other.endpoint, slow, tenure.OrderedEndpoints(), tenure.Logger(slog.New(slog.NewTextHandler(log, nil))))

	err := db.Lock("job").Do(ctx, nothing)
	isTwoClusters(t, err)
	for _, server := range []*server{own, other} {
		mentions(t, err, server.endpoint+" is in cluster "+clusterID(t, server))
	}
	put(t, db, "k", "v")
	terms := make(chan *tenure.Term, 1)
	background(func() error { return db.Election("e").Run(ctx, tenure.Candidate{}, untilCancelled(terms)) })
	eventually(t, "the loop logs the refusal", func() bool { return strings.Contains(next(t, log), "two clusters") })

	other.kill()
	must(t, db.Lock("job").Do(ctx, nothing))
	must(t, next(t, terms).Check())
}

func TestLateSecondClusterSparesHoldersButNotWaiters(t *testing.T) {
	ctx, own, other := t.Context(), start(t), newServer(t)
	db := connect(t, own.endpoint+","+other.endpoint, tenure.OrderedEndpoints())
	held := acquire(t, db.Lock("job"))
	waiter := background(func() error { return db.Lock("job").Do(ctx, nothing) })
	awaitWaiters(t, db.Lock("job"), 1)

	other.run("http")
	eventually(t, "a request is refused", func() bool {
		tenure.MakeComparisonDue(db)
		return db.Lock("other").Do(ctx, nothing) != nil
	})

	must(t, held.Check())
	must(t, held.Release())
	isTwoClusters(t, next(t, waiter))
	acquire(t, connect(t, own.endpoint).Lock("job"))
}

func TestClusterThatDoesNotServeBlocksNothing(t *testing.T) {
	own, other := start(t), start(t)
	db := connect(t, own.endpoint+","+other.endpoint, tenure.OrderedEndpoints(), atProbes(other.endpoint, func(call exchange) error {
		err := call.pass()
		call.out.(*wire.ProbeResponse).Ready = false
		return err
	}))

	acquire(t, db.Lock("job"))
}

func TestFirstRequestWaitsOnlyForAnAddressThatCannotBeAMember(t *testing.T) {
	own, hung := start(t), tenuretest.New(t).Endpoint()
	cases := map[string]struct {
		urls  []string
		waits bool
	}{
		"listed":            {[]string{own.endpoint, hung}, false},
		"behind proxies":    {[]string{"a:1", "b:1"}, false},
		"unlisted":          {[]string{own.endpoint, "b:1"}, true},
		"more than members": {[]string{"a:1"}, true},
	}

	for name, test := range cases {
		list := intercept("/MemberList", func(call exchange) error {
			out := call.out.(*etcd.MemberListResponse)
			for _, url := range test.urls {
				out.Members = append(out.Members, &etcd.Member{ClientURLs: []string{"http://" + url}})
			}
			return nil
		})
		// The clock leaves out the writes, which a busy disk can delay.
		var listed, requested time.Time
		clock := intercept("", func(call exchange) error {
			switch call.in.(type) {
			case *etcd.MemberListRequest:
				listed = time.Now()
			case *wire.AcquireLockRequest:
				requested = time.Now()
			}
			return call.pass()
		})
		db := connect(t, own.endpoint+","+hung, clock, list, tenure.OrderedEndpoints(), atProbes(hung, func(call exchange) error {
			<-call.ctx.Done()
			return errCut
		}))

		acquire(t, db.Lock(name))
		if waited := requested.Sub(listed); (waited > 700*time.Millisecond) != test.waits || waited > 1800*time.Millisecond {
			t.Errorf("%s: the first request waited for %v", name, waited)
		}
	}
}
