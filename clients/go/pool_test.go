// The choice of a connection for each request.

package tenure_test

import (
	"context"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestRenewalsAndReleasesDoNotQueueBehindOtherCalls(t *testing.T) {
	const smallWrites = 150
	// The writes hang until the test ends.
	writes := make(chan *grpc.ClientConn, smallWrites)
	var urgent sync.Map
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.Timeout(time.Hour), tenure.Dialing(grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if strings.HasSuffix(method, "/Put") {
			writes <- connection
			<-ctx.Done()
		} else {
			urgent.Store(path.Base(method), connection)
		}
		return invoke(ctx, method, in, out, connection, options...)
	})))
	held := acquire(t, db.Lock("job"))
	_, err := db.Register(t.Context(), tenure.Instance{Service: "web", Host: "h", Port: 80})
	must(t, err)

	go db.KV().Put(t.Context(), "large", strings.Repeat("x", 1<<20))
	withLargeWrite := next(t, writes)
	load := map[*grpc.ClientConn]int{}
	for range smallWrites {
		go db.KV().Put(t.Context(), "small", "")
		load[next(t, writes)]++
	}

	urgent.Clear()
	must(t, held.Release())
	eventually(t, "a renewal is sent", func() bool { _, found := urgent.Load("Beat"); return found })
	for _, method := range []string{"Beat", "Release"} {
		connection, _ := urgent.Load(method)
		equal(t, connection != withLargeWrite && load[connection.(*grpc.ClientConn)] == 0, true)
	}
}

func TestWaitersLeaveRoomUnderALowStreamLimit(t *testing.T) {
	const waiters, streamLimit = 20, 8
	endpoint := tenuretest.New(t).Endpoint()
	used := map[string]chan *grpc.ClientConn{"Acquire": make(chan *grpc.ClientConn, 1000), "Release": make(chan *grpc.ClientConn, 1000)}
	db := connect(t, endpoint, tenure.Dialing(grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if calls := used[path.Base(method)]; calls != nil {
			calls <- connection
		}
		return invoke(ctx, method, in, out, connection, options...)
	})))
	held := acquire(t, db.Lock("job"))
	next(t, used["Acquire"])

	load := map[*grpc.ClientConn]int{}
	for range waiters {
		go db.Lock("job").Acquire(t.Context())
		load[next(t, used["Acquire"])]++
	}

	must(t, held.Release())
	equal(t, load[next(t, used["Release"])] < streamLimit, true)
}

func TestRenewalDoesNotWaitForTheLoginOfAnotherCall(t *testing.T) {
	var hasExpired, hangs atomic.Bool
	expire := func(exchange) error { return status.Error(codes.Unauthenticated, "expired") }
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.User("app", "example"), tenure.Timeout(time.Hour),
		interceptFirst("/Put", expire), interceptFirst("/Beat", expire),
		intercept("/Authenticate", func(call exchange) error {
			if hasExpired.Load() && !hangs.Swap(true) {
				<-call.ctx.Done()
			}
			return nil
		}))
	session, err := db.Session(t.Context())
	must(t, err)

	hasExpired.Store(true)
	go db.KV().Put(t.Context(), "k", "v")
	eventually(t, "the login hangs", hangs.Load)
	must(t, next(t, background(func() error { return tenure.Renew(session) })))
}

func TestLateRenewalLeadsBackToItsConnectionUnlessTheNextOneWorks(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	for _, endpoints := range []string{endpoint, endpoint + "," + endpoint} {
		for _, nextWorks := range []bool{false, true} {
			var isSlow atomic.Bool
			used, respond := make(chan *grpc.ClientConn, 10), make(chan struct{})
			db := connect(t, endpoints, tenure.Dialing(grpc.WithChainUnaryInterceptor(func(
				ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
			) error {
				if path.Base(method) == "Beat" {
					waits := isSlow.Swap(false)
					if used <- connection; waits {
						<-respond
					}
				}
				return invoke(ctx, method, in, out, connection, options...)
			})))
			session, err := db.Session(t.Context())
			must(t, err)

			isSlow.Store(true)
			late := background(func() error { return tenure.Renew(session) })
			want := next(t, used)
			tenure.Redial(db)
			if nextWorks {
				must(t, tenure.Renew(session))
				want = next(t, used)
			}
			close(respond)
			must(t, next(t, late))

			must(t, tenure.Renew(session))
			equal(t, next(t, used) == want, true)
		}
	}
}
