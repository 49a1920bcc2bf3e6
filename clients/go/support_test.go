// Helpers of the tests: waiting, and faults between a client and its server.

package tenure_test

import (
	"context"
	"errors"
	"iter"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

// patience only keeps a failing test from hanging.
const patience = 40 * time.Second

var errCut = status.Error(codes.Unavailable, "cut by the test")

// skip skips a test that lacks a prerequisite. In CI, that is a failure.
func skip(t testing.TB, reason string) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatal(reason)
	}
	t.Skip(reason)
}

// connect returns a client whose session outlasts the test, unless the options say otherwise.
func connect(t testing.TB, endpoints string, options ...tenure.Option) *tenure.Client {
	t.Helper()
	defaults := []tenure.Option{tenure.TTL(10 * time.Minute), tenure.Logger(slog.New(slog.DiscardHandler))}
	db, err := tenure.Open(endpoints, append(defaults, options...)...)
	must(t, err)
	t.Cleanup(func() { _ = db.Close() })
	return db
}

// cluster returns TENURE_ENDPOINTS, or else the address of a server in this process.
func cluster(t *testing.T) string {
	if endpoints := os.Getenv("TENURE_ENDPOINTS"); endpoints != "" {
		return endpoints
	}
	return tenuretest.New(t).Endpoint()
}

func eventually(t testing.TB, what string, holds func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !holds(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("never happened: " + what)
		}
	}
}

func next[T any](t *testing.T, channel <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-channel:
	case <-time.After(patience):
		t.Fatal("nothing was received")
	}
	return value
}

func background(function func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- function() }()
	return result
}

// collect runs a loop in the background.
func collect[T any](sequence iter.Seq2[T, error]) (<-chan T, <-chan error) {
	values := make(chan T, 100)
	return values, background(func() error {
		for value, err := range sequence {
			if err != nil {
				return err
			}
			values <- value
		}
		return nil
	})
}

func equal[T comparable](t testing.TB, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func is(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got %v, want %v", err, want)
	}
}

func mentions(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Fatalf("got %v, want an error with %q", err, text)
	}
}

func put(t *testing.T, db *tenure.Client, key, value string) int64 {
	t.Helper()
	revision, err := db.KV().Put(t.Context(), key, value)
	must(t, err)
	return revision
}

func acquire(t *testing.T, lock *tenure.Lock) *tenure.Locked {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	held, err := lock.Acquire(ctx)
	must(t, err)
	return held
}

func inspect(t *testing.T, lock *tenure.Lock) *tenure.LockInfo {
	t.Helper()
	info, err := lock.Inspect(t.Context())
	must(t, err)
	return info
}

func awaitWaiters(t *testing.T, lock *tenure.Lock, count int) {
	t.Helper()
	eventually(t, "the queue has its length", func() bool { return len(inspect(t, lock).Waiters) == count })
}

func nothing[T any](context.Context, T) error { return nil }

// untilCancelled returns work that announces its grant, and returns when its context ends.
func untilCancelled[T any](started chan<- T) func(context.Context, T) error {
	return func(ctx context.Context, grant T) error {
		started <- grant
		<-ctx.Done()
		return nil
	}
}

// lead stands in the background, and leads for as long as it can.
func lead(ctx context.Context, election *tenure.Election, id string) (<-chan *tenure.Term, <-chan error) {
	terms := make(chan *tenure.Term, 1)
	return terms, background(func() error { return election.Lead(ctx, tenure.Candidate{ID: id}, untilCancelled(terms)) })
}

// exchange is an intercepted unary call.
type exchange struct {
	ctx     context.Context
	in, out any
	send    func(context.Context) error
}

func (e exchange) pass() error { return e.send(e.ctx) }

// intercept handles the unary calls whose method ends with a suffix.
func intercept(suffix string, handle func(exchange) error) tenure.Option {
	return tenure.Dialing(grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		call := exchange{ctx, in, out, func(ctx context.Context) error { return invoke(ctx, method, in, out, connection, options...) }}
		if !strings.HasSuffix(method, suffix) {
			return call.pass()
		}
		return handle(call)
	}))
}

// interceptFirst handles only the first of these calls.
func interceptFirst(suffix string, handle func(exchange) error) tenure.Option {
	var seen atomic.Bool
	return intercept(suffix, func(call exchange) error {
		if seen.Swap(true) {
			return call.pass()
		}
		return handle(call)
	})
}

// failWhile fails these calls while a flag is set.
func failWhile(flag *atomic.Bool, suffix string) tenure.Option {
	return intercept(suffix, func(call exchange) error {
		if flag.Load() {
			return errCut
		}
		return call.pass()
	})
}

type filteredStream struct {
	grpc.ClientStream
	keep func(any) bool
}

func (s filteredStream) RecvMsg(message any) error {
	for {
		if err := s.ClientStream.RecvMsg(message); err != nil || s.keep(message) {
			return err
		}
	}
}

// filterStreams drops the messages of streams for which keep returns false.
func filterStreams(keep func(message any) bool) tenure.Option {
	return tenure.Dialing(grpc.WithChainStreamInterceptor(func(
		ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, description, connection, method, options...)
		return filteredStream{stream, keep}, err
	}))
}

// refuseStreams denies the streams whose method ends with a suffix.
func refuseStreams(suffix string) tenure.Option {
	return tenure.Dialing(grpc.WithChainStreamInterceptor(func(
		ctx context.Context, description *grpc.StreamDesc, connection *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if strings.HasSuffix(method, suffix) {
			return nil, status.Error(codes.PermissionDenied, "refused by the test")
		}
		return open(ctx, description, connection, method, options...)
	}))
}

var silentStreams = filterStreams(func(any) bool { return false })
