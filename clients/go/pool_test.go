// The choice of a connection for each request.

package tenure_test

import (
	"context"
	"path"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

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
		equal(t, connection != withLargeWrite && load[connection.(*grpc.ClientConn)] < 100, true)
	}
}
