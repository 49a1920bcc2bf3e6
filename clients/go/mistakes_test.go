// Habits from other libraries, and outages at awkward moments, either work or fail loudly.

package tenure_test

import (
	"errors"
	"net/http"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

func TestCloseLeavesAHandleToExpire(t *testing.T) {
	endpoints, name := start(t).endpoint, t.Name()
	db, other := connect(t, endpoints, tenure.TTL(5*time.Second)), connect(t, endpoints)
	held := acquire(t, db.Lock(name))
	waiting := background(func() error { return db.Lock(name).Do(t.Context(), nothing) })
	awaitWaiters(t, other.Lock(name), 1)

	must(t, db.Close())
	is(t, held.Check(), tenure.ErrClosed)
	is(t, next(t, waiting), tenure.ErrClosed)
	state := inspect(t, other.Lock(name))
	equal(t, [2]int{len(state.Holders), len(state.Waiters)}, [2]int{1, 0})
	acquire(t, other.Lock(name))
}

func TestResolversOfAServiceShareOneWatch(t *testing.T) {
	ctx, db := t.Context(), connect(t, cluster(t))
	kept, err := db.Resolve(ctx, t.Name())
	must(t, err)

	before := runtime.NumGoroutine()
	for count := range 500 {
		resolver, err := db.Resolve(ctx, t.Name())
		must(t, err)
		if count%2 == 0 {
			resolver.Close()
			resolver.Close()
		}
	}
	equal(t, runtime.NumGoroutine() < before+100, true)

	_, err = db.Register(ctx, tenure.Instance{Service: t.Name(), Port: 80})
	must(t, err)
	eventually(t, "the first resolver follows", func() bool { return len(kept.All()) == 1 })
}

func TestRegisterOutlastsAnOutageAtItsStart(t *testing.T) {
	var isAway atomic.Bool
	isAway.Store(true)
	ctx, db := t.Context(), connect(t, cluster(t), tenure.Timeout(time.Second), failWhile(&isAway, "/Register"))
	_, err := db.Register(ctx, tenure.Instance{Service: t.Name(), Port: 80})
	must(t, err)

	isAway.Store(false)
	resolver, err := db.Resolve(ctx, t.Name())
	must(t, err)
	eventually(t, "the instance is registered", func() bool { return len(resolver.All()) == 1 })
}

func TestPageIsAnOutageOnceTheClusterHasBeenReached(t *testing.T) {
	var samples map[string][]retrySample
	readShared(t, "retries.json", &samples)
	member := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		return stream.SendMsg(&etcd.PutResponse{Header: &etcd.ResponseHeader{ClusterId: 7, Revision: 2}})
	}))

	for _, sample := range samples["proxy_pages_after_contact"] {
		var isAway atomic.Bool
		listener, proxy := listen(t), &http.Server{Protocols: new(http.Protocols)}
		proxy.Protocols.SetUnencryptedHTTP2(true)
		proxy.Handler = http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
			if isAway.Load() {
				http.Error(writer, "a page", sample.Status)
			} else {
				member.ServeHTTP(writer, request)
			}
		})
		go func() { _ = proxy.Serve(listener) }()
		t.Cleanup(func() { _ = proxy.Close() })

		db := connect(t, listener.Addr().String())
		put(t, db, "k", "v")
		isAway.Store(true)
		_, err := db.KV().Put(t.Context(), "k", "v")
		_, isRefused := errors.AsType[*tenure.RefusedError](err)
		equal(t, [2]bool{isRefused, errors.Is(err, tenure.ErrUnknown)}, [2]bool{sample.Retry == "never", sample.Retry != "never"})
	}
}
