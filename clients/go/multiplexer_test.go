// The stream that carries acquisitions, releases and renewals.

package tenure_test

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// streamSpy counts a client's multiplexer streams and their responses.
type streamSpy struct {
	opened, responses atomic.Int64
	// cutNext makes the stream fail in place of its next response.
	cutNext atomic.Bool
	// clusterID is the metadata of the last stream.
	clusterID atomic.Value
}

type spiedStream struct {
	grpc.ClientStream
	spy *streamSpy
}

func (s spiedStream) RecvMsg(message any) error {
	if err := s.ClientStream.RecvMsg(message); err != nil || message.(*wire.MultiplexedResponse).GetId() == 0 {
		return err
	}
	if s.spy.cutNext.Swap(false) {
		return errCut
	}
	s.spy.responses.Add(1)
	return nil
}

func (s *streamSpy) option() tenure.Option {
	return tenure.Dialing(grpc.WithChainStreamInterceptor(func(
		ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, description, connection, method, options...)
		if err != nil || !strings.Contains(method, "Multiplexer") {
			return stream, err
		}
		entries, _ := metadata.FromOutgoingContext(ctx)
		s.clusterID.Store(strings.Join(entries["tenure-cluster-id"], ","))
		s.opened.Add(1)
		return spiedStream{stream, s}, nil
	}))
}

// connectMultiplexed returns a client whose stream is in use.
func connectMultiplexed(t *testing.T, endpoint string, options ...tenure.Option) (*tenure.Client, *streamSpy) {
	t.Helper()
	spy := &streamSpy{}
	db := connect(t, endpoint, append(options, spy.option())...)
	eventually(t, "the stream carries calls", func() bool {
		must(t, db.Lock("warm-up").Do(t.Context(), nothing))
		return spy.responses.Load() > 0
	})
	return db, spy
}

func TestGrantsShareOneStreamAndPassUnaryInterceptors(t *testing.T) {
	var intercepted atomic.Int64
	db, spy := connectMultiplexed(t, start(t).endpoint, intercept("/Acquire", func(call exchange) error {
		intercepted.Add(1)
		return call.pass()
	}))
	streams := spy.opened.Load()
	spy.responses.Store(0)
	intercepted.Store(0)

	for range 20 {
		must(t, db.Lock("job").Do(t.Context(), nothing))
	}

	equal(t, spy.opened.Load(), streams)
	equal(t, spy.responses.Load(), 40)
	equal(t, intercepted.Load(), 20)
}

func TestNoStreamIsOpenedWithUnaryCalls(t *testing.T) {
	spy := &streamSpy{}
	db := connect(t, start(t).endpoint, tenure.UnaryCalls(), spy.option())
	for range 20 {
		must(t, db.Lock("job").Do(t.Context(), nothing))
	}
	equal(t, spy.opened.Load(), 0)
}

func TestStreamIsReplacedBeforeTheBodyLimitOfAProxy(t *testing.T) {
	var failures atomic.Int64
	db, spy := connectMultiplexed(t, start(t).behind("nginx"), intercept("", func(call exchange) error {
		err := call.pass()
		if err != nil {
			failures.Add(1)
		}
		return err
	}))
	held := acquire(t, db.Lock("contended"))
	waiter := background(func() error { return db.Lock("contended").Do(t.Context(), nothing) })
	awaitWaiters(t, db.Lock("contended"), 1)

	// About 7 kB per request, and 2 MB in all.
	var labels []tenure.LockOption
	for index := range 28 {
		labels = append(labels, tenure.Label(string(rune('A'+index)), strings.Repeat("x", 250)))
	}
	for range 300 {
		must(t, db.Lock("job", labels...).Do(t.Context(), nothing))
	}

	must(t, held.Release())
	must(t, next(t, waiter))
	equal(t, failures.Load(), 0)
	equal(t, spy.opened.Load() >= 3, true)
}

func TestGrantWhoseResponseIsLostWithTheStreamIsRecovered(t *testing.T) {
	db, spy := connectMultiplexed(t, start(t).endpoint)
	lock := db.Lock("job", tenure.Wait(0))

	spy.cutNext.Store(true)
	held := acquire(t, lock)

	equal(t, spy.cutNext.Load(), false)
	equal(t, inspect(t, lock).Holders[0].Token, held.Token())
	must(t, held.Release())
	equal(t, len(inspect(t, lock).Holders), 0)
}

func TestCancelledWaiterAndRefusalLeaveTheStreamOpen(t *testing.T) {
	db, spy := connectMultiplexed(t, start(t).endpoint)
	streams := spy.opened.Load()
	lock := db.Lock("job")
	acquire(t, lock)

	ctx, cancel := context.WithCancel(t.Context())
	waiter := background(func() error { return lock.Do(ctx, nothing) })
	awaitWaiters(t, lock, 1)
	cancel()
	is(t, next(t, waiter), context.Canceled)
	awaitWaiters(t, lock, 0)

	refused, isRefused := db.Lock(strings.Repeat("x", 300)).Do(t.Context(), nothing).(*tenure.RefusedError)
	equal(t, isRefused && refused.Reason == "NAME_INVALID", true)
	equal(t, spy.opened.Load(), streams)
}

// changingToken is per-RPC credentials that have no token at first.
type changingToken struct{ token atomic.Pointer[string] }

func (*changingToken) RequireTransportSecurity() bool { return false }

func (c *changingToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if token := c.token.Load(); token != nil {
		return map[string]string{"authorization": *token}, nil
	}
	return nil, nil
}

// rootToken logs in as the user that enableAuthentication has added.
func (s *server) rootToken() string {
	login := strings.NewReader(`{"name":"root","password":"example"}`)
	response, err := http.Post("http://"+s.endpoint+"/v3/auth/authenticate", "application/json", login)
	must(s.t, err)
	defer response.Body.Close()

	var body struct{ Token string }
	must(s.t, json.NewDecoder(response.Body).Decode(&body))
	return body.Token
}

func TestStreamWithOutdatedCredentialsIsReplaced(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	credentials := &changingToken{}
	db, spy := connectMultiplexed(t, server.endpoint, tenure.Dialing(grpc.WithPerRPCCredentials(credentials)))

	server.enableAuthentication()
	credentials.token.Store(new(server.rootToken()))

	must(t, db.Lock("job").Do(t.Context(), nothing))
	responses := spy.responses.Load()
	eventually(t, "a new stream carries calls", func() bool {
		must(t, db.Lock("job").Do(t.Context(), nothing))
		return spy.responses.Load() > responses+2
	})
}
