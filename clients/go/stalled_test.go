package tenure_test

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Callers write to the stream themselves, which relies on the size of gRPC's buffer.
func TestCallsKeepTheirDeadlinesWhenTheServerStopsReadingTheStream(t *testing.T) {
	var streams atomic.Int64
	server := grpc.NewServer(grpc.StaticStreamWindowSize(64<<10), grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); !strings.Contains(method, "Multiplexer") {
			return status.Error(codes.InvalidArgument, "not multiplexed")
		}
		streams.Add(1)
		err := stream.SendMsg(&wire.MultiplexedResponse{})
		<-stream.Context().Done()
		return err
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	background(func() error { return server.Serve(listener) })
	defer server.Stop()

	db := connect(t, listener.Addr().String())
	in := &wire.AcquireLockRequest{AcquisitionId: 1, OwnerId: strings.Repeat("x", 15_000)}
	eventually(t, "the stream is filled and replaced", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		equal(t, next(t, background(func() error { return tenure.SendWaiting(ctx, db, in) })) != nil, true)
		return streams.Load() > 1
	})
}

func TestReleaseThatHangsReturnsOnceTheSessionHasEnded(t *testing.T) {
	sent := make(chan struct{}, 100)
	db := connect(t, cluster(t), tenure.Timeout(time.Hour), intercept("/Release", func(call exchange) error {
		sent <- struct{}{}
		<-call.ctx.Done()
		return call.pass()
	}))
	released := background(acquire(t, db.Lock(t.Name())).Release)
	next(t, sent)

	session, err := db.Session(t.Context())
	must(t, err)
	must(t, session.Close(t.Context()))
	must(t, next(t, released))
}
