// Package tenuretest has a server inside the test process, for tests of programs that use Tenure.
//
//	server := tenuretest.New(t)
//	db, err := tenure.Open(server.Endpoint())
//	held, err := db.Lock("jobs/nightly").Acquire(ctx)
//	server.Advance(time.Minute) // Nobody has renewed the lock for a minute.
//	err = held.Check()          // A tenure.LostError.
//
// It has keys, leases, locks, elections and the registry in the simplest form that behaves the same:
// one member, nothing on disk, and no time but what Advance lets pass. Scheduled jobs have periods in UTC or
// named slots, and no key. A job under Serve runs only after Trigger.
package tenuretest

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"example.org/tenure.git/clients/go/internal/skip"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// leaseCount is shared by all servers, because package reports finds a session by its ID alone.
var leaseCount atomic.Int64

// Server is a server on a free port of this machine.
type Server struct {
	endpoint string
	lock     sync.Mutex
	// changed is closed and replaced at every change.
	changed   chan struct{}
	now       time.Duration
	revision  int64
	keys      map[string]*etcd.KeyValue
	events    []*etcd.Event
	sessions  map[int64]*session
	locks     map[string]*queue
	elections map[string]*queue
	instances map[[2]string]*wire.Instance
	runs      map[string]*wire.JobRun
	// manualRuns counts the calls of Trigger whose runs have not started.
	manualRuns map[string]int
}

type session struct {
	ttl, end time.Duration
	// ended and revoked are indexed by acquisition ID.
	ended   map[int64]bool
	revoked map[int64]*wire.Revocation
}

// New starts a server, which stops when the test ends.
func New(t testing.TB) *Server {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := &Server{
		endpoint: listener.Addr().String(), changed: make(chan struct{}), revision: 1,
		keys: map[string]*etcd.KeyValue{}, sessions: map[int64]*session{}, locks: map[string]*queue{},
		elections: map[string]*queue{}, instances: map[[2]string]*wire.Instance{}, runs: map[string]*wire.JobRun{},
		manualRuns: map[string]int{},
	}
	methods := s.methods()
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		name, _ := grpc.MethodFromServerStream(stream)
		if method := methods[name]; method != nil {
			return method(stream)
		}
		return status.Errorf(codes.Unimplemented, "the test server does not implement %s", name)
	}))
	go func() { _ = server.Serve(listener) }()
	started := skip.Total()
	t.Cleanup(func() {
		server.Stop()
		skip.Ahead(started - skip.Total())
	})
	return s
}

// Endpoint returns the address for tenure.Open.
func (s *Server) Endpoint() string { return s.endpoint }

// Advance lets time pass, for the server and for the clients of this process, without any renewal.
func (s *Server) Advance(span time.Duration) {
	skip.Ahead(span)
	s.lock.Lock()
	defer s.lock.Unlock()
	s.now += span
	for id, session := range s.sessions {
		if session.end <= s.now {
			s.endSession(id)
		}
	}
	s.serve()
}

type method func(grpc.ServerStream) error

// unary makes a method of a function that is called under the lock.
func unary[T any, M interface {
	*T
	proto.Message
}](s *Server, answer func(M) (proto.Message, error)) method {
	return following(func(_ context.Context, in M, send func(proto.Message) error) error {
		s.lock.Lock()
		out, err := answer(in)
		s.lock.Unlock()
		if err != nil {
			return err
		}
		return send(out)
	})
}

// following makes a method of a function that sends messages for as long as its caller listens.
func following[T any, M interface {
	*T
	proto.Message
}](follow func(context.Context, M, func(proto.Message) error) error) method {
	return func(stream grpc.ServerStream) error {
		in := M(new(T))
		if err := stream.RecvMsg(in); err != nil {
			return err
		}
		return follow(stream.Context(), in, func(out proto.Message) error { return stream.SendMsg(out) })
	}
}

func (s *Server) methods() map[string]method {
	return map[string]method{
		"/etcdserverpb.KV/Range":               unary(s, s.keysIn),
		"/etcdserverpb.KV/Put":                 unary(s, s.put),
		"/etcdserverpb.KV/DeleteRange":         unary(s, s.delete),
		"/etcdserverpb.KV/Txn":                 unary(s, s.txn),
		"/etcdserverpb.Watch/Watch":            following(s.watch),
		"/etcdserverpb.Lease/LeaseGrant":       unary(s, s.grant),
		"/etcdserverpb.Lease/LeaseRevoke":      unary(s, s.revoke),
		"/etcdserverpb.Lease/LeaseKeepAlive":   unary(s, s.keepAlive),
		"/tenure.v1.Sessions/Open":             unary(s, s.open),
		"/tenure.v1.Sessions/Beat":             unary(s, s.beat),
		"/tenure.v1.Sessions/Close":            unary(s, s.close),
		"/tenure.v1.Sessions/Follow":           following(s.followSession),
		"/tenure.v1.Sessions/EndAcquisitions":  unary(s, s.endAcquisitions),
		"/tenure.v1.Locks/Inspect":             unary(s, s.inspect),
		"/tenure.v1.Locks/CheckToken":          unary(s, s.checkToken),
		"/tenure.v1.Locks/Acquire":             following(s.acquire),
		"/tenure.v1.Locks/Release":             unary(s, s.release),
		"/tenure.v1.Jobs/Serve":                following(s.serveJob),
		"/tenure.v1.Jobs/Check":                unary(s, s.checkJob),
		"/tenure.v1.Jobs/Start":                unary(s, s.startJob),
		"/tenure.v1.Jobs/Finish":               unary(s, s.finishJob),
		"/tenure.v1.Jobs/Inspect":              unary(s, s.inspectJob),
		"/tenure.v1.Elections/Stand":           unary(s, s.standOnce),
		"/tenure.v1.Elections/UpdateCandidate": unary(s, s.updateCandidate),
		"/tenure.v1.Elections/History":         unary(s, s.history),
		"/tenure.v1.Elections/Leader":          unary(s, s.leader),
		"/tenure.v1.Elections/Observe":         following(s.observe),
		"/tenure.v1.Elections/Proclaim":        unary(s, s.proclaim),
		"/tenure.v1.Elections/Resign":          unary(s, s.resign),
		"/tenure.v1.Registry/Register":         unary(s, s.register),
		"/tenure.v1.Registry/Beat":             unary(s, s.heartbeat),
		"/tenure.v1.Registry/Deregister":       unary(s, s.deregister),
		"/tenure.v1.Registry/SetInstance":      unary(s, s.setInstance),
		"/tenure.v1.Registry/Watch":            following(s.instancesOf),
	}
}

// notify wakes whoever waits for a change. The lock is held.
func (s *Server) notify() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// until waits for a condition, which is called under the lock. It returns false if the context or the
// time ends before.
func (s *Server) until(ctx context.Context, limit <-chan time.Time, holds func() bool) bool {
	for {
		s.lock.Lock()
		done, changed := holds(), s.changed
		s.lock.Unlock()
		if done {
			return true
		}
		select {
		case <-changed:
		case <-limit:
			return false
		case <-ctx.Done():
			return false
		}
	}
}

// untilChange is like until for a stream, and sends a heartbeat every five seconds meanwhile.
func (s *Server) untilChange(ctx context.Context, send func(proto.Message) error, heartbeat proto.Message, holds func() bool) bool {
	for !s.until(ctx, time.After(5*time.Second), holds) {
		if ctx.Err() != nil || send(heartbeat) != nil {
			return false
		}
	}
	return true
}

func (s *Server) header() *etcd.ResponseHeader { return &etcd.ResponseHeader{Revision: s.revision} }
