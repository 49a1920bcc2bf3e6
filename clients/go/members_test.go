// The choice of a member. clients/conformance/sites tests it with real members.

package tenure_test

import (
	"context"
	"encoding/json"
	"net"
	"os"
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
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestChoiceOfAMemberMatchesTheSharedVectors(t *testing.T) {
	var vectors struct {
		Patience []struct {
			Name     string
			Calls    []*int `json:"calls_ms"`
			Patience int64  `json:"patience_ms"`
		}
		Moves []struct {
			Name   string
			Own    *int   `json:"own_ms"`
			Others []*int `json:"others_ms"`
			To     *int
		}
	}
	text, err := os.ReadFile("../conformance/members.json")
	must(t, err)
	must(t, json.Unmarshal(text, &vectors))
	equal(t, len(vectors.Patience) > 0 && len(vectors.Moves) > 0, true)

	for _, vector := range vectors.Patience {
		t.Run(vector.Name, func(t *testing.T) {
			equal(t, tenure.PatienceAfter(durations(vector.Calls...)).Milliseconds(), vector.Patience)
		})
	}
	for _, vector := range vectors.Moves {
		t.Run(vector.Name, func(t *testing.T) {
			to, moves := tenure.Cheapest(durations(vector.Own)[0], durations(vector.Others...))
			equal(t, moves, vector.To != nil)
			if moves {
				equal(t, to, *vector.To)
			}
		})
	}
}

func durations(millis ...*int) (all []time.Duration) {
	for _, count := range millis {
		if count == nil {
			all = append(all, tenure.NoCost)
		} else {
			all = append(all, time.Duration(*count)*time.Millisecond)
		}
	}
	return all
}

// trio makes one server look like the members a, b and c. It names calls like "a/Range".
type trio struct {
	endpoint string
	// In term 1 the leader is a, in term 2 it is b, and so on. The others are far from it.
	raftTerm atomic.Uint64

	lock  sync.Mutex
	calls []string
	// faults run before the calls whose names start with their keys.
	faults map[string]func(context.Context) error
}

func connectToTrio(t *testing.T, options ...tenure.Option) (*tenure.Client, *trio) {
	members := &trio{endpoint: tenuretest.New(t).Endpoint(), faults: map[string]func(context.Context) error{}}
	members.raftTerm.Store(1)

	dial := func(context.Context, string) (net.Conn, error) { return net.Dial("tcp", members.endpoint) }
	dialing := tenure.Dialing(grpc.WithContextDialer(dial), grpc.WithChainUnaryInterceptor(members.intercept))
	return connect(t, "unix:/a,unix:/b,unix:/c", append(options, dialing)...), members
}

func (m *trio) intercept(
	ctx context.Context, method string, in, out any, connection *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	member := path.Base(connection.Target())
	if err := m.record(member + "/" + path.Base(method))(ctx); err != nil {
		return err
	}

	term := m.raftTerm.Load()
	if probe, isProbe := out.(*wire.ProbeResponse); isProbe {
		probe.Ready = true
		if member != "abc"[term-1:term] {
			probe.LeaderRoundTripUs = 10_000_000
		}
		return nil
	}

	err := invoke(ctx, method, in, out, connection, options...)
	if read, isRead := out.(*etcd.RangeResponse); isRead && err == nil {
		read.Header.RaftTerm = term
		// A faster call would start no survey.
		time.Sleep(6 * time.Millisecond)
	}
	return err
}

// record notes a call, and returns its fault.
func (m *trio) record(name string) func(context.Context) error {
	m.lock.Lock()
	defer m.lock.Unlock()

	m.calls = append(m.calls, name)
	for prefix, fault := range m.faults {
		if strings.HasPrefix(name, prefix) {
			return fault
		}
	}
	return func(context.Context) error { return nil }
}

func (m *trio) inject(prefix string, fault func(context.Context) error) {
	m.lock.Lock()
	defer m.lock.Unlock()
	m.faults[prefix] = fault
}

func (m *trio) fail(prefix string, code codes.Code) {
	m.inject(prefix, func(context.Context) error { return status.Error(code, "injected") })
}

// hang holds calls back until the returned function is called.
func (m *trio) hang(prefix string) func() {
	resumed := make(chan struct{})
	m.inject(prefix, func(ctx context.Context) error {
		select {
		case <-resumed:
			return nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	})
	return func() { close(resumed) }
}

// path returns the members that the calls of a method went to, such as "aab".
func (m *trio) path(method string) (members string) {
	m.lock.Lock()
	defer m.lock.Unlock()

	for _, name := range m.calls {
		if member, found := strings.CutSuffix(name, "/"+method); found {
			members += member
		}
	}
	return members
}

func (m *trio) readUntilAt(t *testing.T, db *tenure.Client, member string) {
	t.Helper()
	eventually(t, "reads go to "+member, func() bool {
		valueOf(t, db, "k")
		return strings.HasSuffix(m.path("Range"), member)
	})
}

func TestClientFollowsTheFastestMemberWithItsWatchesAndNoOutage(t *testing.T) {
	states := make(chan tenure.State, 10)
	db, members := connectToTrio(t, tenure.OnStateChange(func(state tenure.State) { states <- state }))
	members.raftTerm.Store(2)
	changes, _ := collect(db.KV().Watch(t.Context(), "k", 0))
	members.readUntilAt(t, db, "bbbbbbbb")

	members.raftTerm.Store(3)
	members.readUntilAt(t, db, "c")

	equal(t, put(t, db, "k", ""), next(t, changes).Revision)
	equal(t, next(t, states), tenure.StateConnected)
	equal(t, len(states), 0)
}

func TestOrderedEndpointsKeepASlowMember(t *testing.T) {
	db, members := connectToTrio(t, tenure.OrderedEndpoints())
	members.raftTerm.Store(2)

	for range 20 {
		valueOf(t, db, "k")
	}
	equal(t, members.path("Range"), strings.Repeat("a", 20))
}

// silenceFirst hangs a, and lets only c answer probes, as etcd does. A mere timeout would
// lead to b.
func (m *trio) silenceFirst() func() {
	m.fail("b/Probe", codes.Unavailable)
	m.fail("c/Probe", codes.Unimplemented)
	return m.hang("a/")
}

func TestReadAtASilentMemberIsAnsweredByAnother(t *testing.T) {
	db, members := connectToTrio(t)
	put(t, connect(t, members.endpoint), "k", "v")
	members.silenceFirst()

	equal(t, valueOf(t, db, "k"), "v")
	equal(t, members.path("Range"), "ac")
}

func TestErrorDoesNotLeadBackToTheSilentMember(t *testing.T) {
	db, members := connectToTrio(t)
	members.silenceFirst()
	members.fail("c/Range", codes.Unavailable)

	valueOf(t, db, "k")
	equal(t, members.path("Range"), "acb")
}

func TestFirstAttemptStillCountsAfterAMove(t *testing.T) {
	db, members := connectToTrio(t)
	resume := members.silenceFirst()
	members.hang("c/Range")
	read := background(func() error { _, err := db.KV().Get(t.Context(), "k"); return err })
	eventually(t, "the read is repeated", func() bool { return members.path("Range") == "ac" })

	resume()
	must(t, next(t, read))
	equal(t, members.path("Range"), "ac")
}

func TestWriteAtASilentMemberIsNotRepeated(t *testing.T) {
	db, members := connectToTrio(t)
	// A write whose connection is not ready has not been sent, and moves on.
	valueOf(t, db, "k")
	resume := members.silenceFirst()
	written := background(func() error { _, err := db.KV().Put(t.Context(), "k", "v"); return err })
	eventually(t, "the write is sent", func() bool { return members.path("Put") != "" })
	members.readUntilAt(t, db, "c")

	resume()
	must(t, next(t, written))
	equal(t, members.path("Put"), "a")
}

func TestWriteThatCannotConnectMovesOn(t *testing.T) {
	hung, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	defer hung.Close()

	// gRPC gives a connection more time than this.
	db := connect(t, hung.Addr().String()+","+tenuretest.New(t).Endpoint(), tenure.Timeout(4*time.Second))
	put(t, db, "k", "v")
	equal(t, valueOf(t, db, "k"), "v")
}

func TestRenewalLeavesASilentMemberWithItsWaiters(t *testing.T) {
	db, members := connectToTrio(t, tenure.OrderedEndpoints())
	held := acquire(t, connect(t, members.endpoint).Lock("job"))
	waiter := background(func() error { return db.Lock("job").Do(t.Context(), nothing) })
	awaitWaiters(t, db.Lock("job"), 1)
	eventually(t, "the waiter has had its check", func() bool { return strings.Contains(members.path("Probe"), "a") })
	session, err := db.Session(t.Context())
	must(t, err)

	members.silenceFirst()
	background(func() error { return tenure.Renew(session) })
	eventually(t, "the waiter moves", func() bool { return strings.HasSuffix(members.path("Acquire"), "ac") })

	must(t, held.Release())
	must(t, next(t, waiter))
}

func TestSlowCallsShareOneProbeAndAreNotRepeated(t *testing.T) {
	db, members := connectToTrio(t, tenure.OrderedEndpoints())
	members.inject("a/Range", func(context.Context) error { time.Sleep(time.Second); return nil })

	var reads []<-chan error
	for range 5 {
		reads = append(reads, background(func() error { _, err := db.KV().Get(t.Context(), "k"); return err }))
	}
	for _, read := range reads {
		must(t, next(t, read))
	}

	equal(t, members.path("Range"), "aaaaa")
	equal(t, members.path("Probe"), "a")
}
