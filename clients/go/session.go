// Sessions and leases, and their renewal.

package tenure

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"maps"
	mathrand "math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Reasons of a LostError.
const (
	notRenewed   = "no renewal was confirmed in time"
	serverEnded  = "the server ended it"
	clientClosed = "it was closed with its client"
)

// labelsMax is the server's limit for the number of labels.
const labelsMax = 32

// Session is a lease that is renewed until it is closed or lost.
type Session struct {
	client  *Client
	cluster *cluster
	id      int64
	// isLease: only an etcd lease was asked for.
	isLease bool
	// life ends with a LostError.
	life    context.Context
	endLife context.CancelCauseFunc

	// lock makes a renewal's report and its TTL take effect together.
	lock  sync.Mutex
	times deadline
	// refusal is the text of the last refusal since a renewal was confirmed.
	refusal string
	ledger
}

// Lease grants a lease and renews it until it or the client is closed. The TTL is rounded up to whole
// seconds. It works with every etcd v3 server.
func (c *Client) Lease(ctx context.Context, ttl time.Duration) (*Session, error) {
	started := now()
	var attempts trace
	// The ID is chosen here, so that a repeated request grants no second lease.
	in := &etcd.LeaseGrantRequest{ID: randomID(), TTL: max(roundUp(ttl, time.Second), 1)}
	out := &etcd.LeaseGrantResponse{}
	err := c.do(ctx, call{
		method: "/etcdserverpb.Lease/LeaseGrant", in: in, out: out, trace: &attempts, interrupts: interrupts{client: c.admitting},
	})
	if refused, ok := errors.AsType[*RefusedError](err); ok && refused.Text == "etcdserver: lease already exists" {
		out.TTL, attempts.sent, err = in.TTL, started, nil
	}
	if err != nil {
		return nil, err
	}

	lease := c.newSession(in.ID, out.TTL, attempts)
	lease.isLease = true
	closeLast := func(ctx context.Context) error {
		// Running functions may still attach keys to it.
		<-c.serving.Done()
		return lease.Close(ctx)
	}
	if err := c.own(lease.life, closeLast); err != nil {
		return nil, err
	}
	go lease.renew()
	return lease, nil
}

// openSession returns a session that is not being renewed yet.
func (c *Client) openSession() (*Session, error) {
	var attempts trace
	in := &wire.OpenSessionRequest{
		Ttl: max(roundUp(c.ttl, time.Second), 1), ClientKey: rand.Text(), Labels: processLabels(),
	}
	out := &wire.OpenSessionResponse{}
	if err := c.do(c.admitting, call{method: "/tenure.v1.Sessions/Open", in: in, out: out, trace: &attempts}); err != nil {
		return nil, err
	}
	if !out.GetTracksAcquisitions() {
		text := "the cluster does not track acquisitions; upgrade all its members"
		return nil, &RefusedError{Code: codes.FailedPrecondition, Reason: "UNTRACKED", Text: text}
	}

	// A repeated Open renews the session, so the TTL counts from the last attempt.
	session := c.newSession(out.GetSession().GetId(), out.GetSession().GetTtl(), attempts)
	session.ledger = newLedger()
	session.cluster.recordSession(time.Duration(out.GetSession().GetTtl()) * time.Second)
	return session, nil
}

func (c *Client) newSession(id, ttl int64, opened trace) *Session {
	s := &Session{client: c, cluster: opened.cluster, id: id, times: confirmed(time.Duration(ttl)*time.Second, opened.sent, now())}
	s.life, s.endLife = context.WithCancelCause(s.cluster.life)
	context.AfterFunc(s.life, c.pool.watchdog.wake)
	return s
}

// await waits for a signal, which may be nil. It returns false if the context, the session, the
// request's admission or the time ends before.
func (s *Session) await(ctx context.Context, signal <-chan struct{}, limit time.Duration) bool {
	return s.client.pool.watchdog.await(ctx, interrupts{session: s.life, client: s.client.admission(ctx)}, signal, limit)
}

// interrupted returns the cause if the context, the session or the request's admission has ended.
func (s *Session) interrupted(ctx context.Context) error {
	return interrupts{session: s.life, client: s.client.admission(ctx)}.cause(ctx)
}

// do sends a request that names the session. It fails with a LostError if the cluster has changed.
func (s *Session) do(ctx context.Context, request call) error {
	request.cluster = s.cluster
	err := s.client.do(ctx, request)
	if errors.Is(err, ErrClusterChanged) && s.cluster.left() != nil {
		return context.Cause(s.cluster.life)
	}
	return err
}

// ID returns the lease ID. Keys can be attached to it.
func (s *Session) ID() int64 { return s.id }

// Lost is closed once the session has ended.
func (s *Session) Lost() <-chan struct{} { return s.life.Done() }

// Remaining returns how long everything that depends on the session may still be relied on.
func (s *Session) Remaining() time.Duration {
	s.lock.Lock()
	defer s.lock.Unlock()
	return s.remaining()
}

// remaining ends the session if its deadline has passed. The lock must be held.
func (s *Session) remaining() time.Duration {
	left := s.times.stopAt().until()
	if left == 0 || s.life.Err() != nil {
		s.lose(because(notRenewed, s.refusal))
		return 0
	}
	return left
}

// Check returns a LostError if the session has ended. It sends no request.
func (s *Session) Check() error {
	s.Remaining()
	return context.Cause(s.life)
}

// lose ends the session and its grants in this process. The first reason stays.
func (s *Session) lose(reason string) { s.endLife(&LostError{reason}) }

func (s *Session) deadline() deadline {
	s.lock.Lock()
	defer s.lock.Unlock()
	return s.times
}

// atServer returns the time until the server may grant to others what the session holds.
func (s *Session) atServer() time.Duration { return s.deadline().endAt().until() }

// missedDeadline reports whether the session's grants must be left to expire. A release would cancel
// their lock delay.
func (s *Session) missedDeadline() bool { return s.deadline().stopAt().until() == 0 }

// Close ends the session at once, with everything that it holds.
func (s *Session) Close(ctx context.Context) error {
	s.endLife(errSessionClosed)

	closing := call{
		method: "/tenure.v1.Sessions/Close", cleanup: true,
		in: &wire.CloseSessionRequest{Session: s.id}, out: &wire.CloseSessionResponse{},
	}
	if s.isLease {
		closing.method = "/etcdserverpb.Lease/LeaseRevoke"
		closing.in, closing.out = &etcd.LeaseRevokeRequest{ID: s.id}, &etcd.LeaseRevokeResponse{}
	}

	err := s.do(ctx, closing)
	if refused, ok := errors.AsType[*RefusedError](err); ok && refused.Code == codes.NotFound || err == ErrClosed || err == context.Cause(s.cluster.life) {
		return nil
	}
	return err
}

var errSessionClosed = &LostError{"it was closed"}

// renew keeps the session alive until it is lost. Every error is retried; only the deadline or the
// server ends the session.
func (s *Session) renew() {
	go func() {
		for sleep(s.life, min(s.Remaining(), look)) {
			// Remaining ends the session at its deadline, whatever the renewals are waiting for.
		}
	}()

	var pauses backoff
	// A retry keeps its chance, so that it is due at once.
	chance := mathrand.Float64()
	for sleepUntil(s.life, s.deadline().beatAt(chance)) && s.Remaining() > 0 {
		before := s.deadline()
		patience := before.attempt(now())
		route := s.client.pool.route()
		result := make(chan error, 1)
		go func() { result <- s.beat() }()

		limit, entry := s.client.pool.watchdog.watch(context.Background(), interrupts{route: route.responsive}, patience, errSilent)
		select {
		case err := <-result:
			if err == nil {
				pauses.reset()
				chance = mathrand.Float64()
				break
			}
			s.suspend(before, err)
			sleep(s.life, min(pauses.pause(), patience/4))
		case <-limit.Done():
			// The request stays open: on a slow link, its response is the first to arrive.
			if context.Cause(limit) == errSilent {
				s.client.pool.leave(route, true)
				s.suspend(before, errSilent)
			}
		}
		s.client.pool.watchdog.release(entry)
	}

	cause := context.Cause(s.life)
	s.client.setState(s, StateLost, cause)
	if s.isLease && cause != errSessionClosed {
		s.client.log(slog.LevelWarn, "lease lost", "lease", strconv.FormatInt(s.id, 16), "error", cause)
	}
}

// suspend announces a failed renewal, unless an earlier one has been confirmed since it was sent.
func (s *Session) suspend(before deadline, cause error) {
	if s.deadline() == before {
		s.client.setState(s, StateSuspended, cause)
	}
}

// beat sends one renewal and applies its response. Several may be in flight.
func (s *Session) beat() error {
	s.lock.Lock()
	floor := s.floor
	s.lock.Unlock()

	sent := now()
	started := s.client.pool.watchdog.awake()
	out, err := s.sendBeat(floor)
	roundTrip := s.client.pool.watchdog.awake() - started
	if refused, ok := errors.AsType[*RefusedError](err); ok {
		s.lock.Lock()
		s.refusal = refused.Text
		s.lock.Unlock()
	}
	if err != nil {
		return err
	}
	if len(out.GetBeats()) != 1 {
		return errors.New("the response to a renewal has no result")
	}

	if err := s.confirm(out, sent, roundTrip, floor); err != nil {
		return err
	}
	s.client.setState(s, StateConnected, nil)
	return nil
}

func (s *Session) sendBeat(floor int64) (*wire.BeatResponse, error) {
	if s.isLease {
		// On the wire, a stream with one request and one response is a unary call.
		in, out := &etcd.LeaseKeepAliveRequest{ID: s.id}, &etcd.LeaseKeepAliveResponse{}
		err := s.client.try(s.life, call{method: "/etcdserverpb.Lease/LeaseKeepAlive", in: in, out: out, cluster: s.cluster}, s.Remaining())
		return &wire.BeatResponse{Beats: []*wire.Beat{{Ttl: out.GetTTL()}}}, err
	}

	in := &wire.BeatRequest{Sessions: []int64{s.id}, Report: true, KnownRevision: max(floor, 1)}
	out := &wire.BeatResponse{}
	return out, s.client.try(s.life, call{method: "/tenure.v1.Sessions/Beat", in: in, out: out, cluster: s.cluster}, s.Remaining())
}

// confirm applies the response to a renewal. The floor is the session's at the time of sending.
func (s *Session) confirm(out *wire.BeatResponse, sent moment, roundTrip time.Duration, floor int64) error {
	s.lock.Lock()
	defer s.lock.Unlock()

	beat := out.GetBeats()[0]
	switch {
	case beat.GetTtl() <= 0:
		s.lose(because(serverEnded, beat.GetEnded().GetReason()))
	case s.isLease:
		// A plain lease has no acquisitions to report.
	case beat.GetReport() == nil:
		return errors.New("the response to a renewal has no report")
	case beat.GetReport().GetRevision() < floor:
		s.lose("the cluster has lost history")
	default:
		s.apply(beat.GetReport())
	}

	// The response may arrive too late, for example if this process was suspended.
	if s.remaining() > 0 {
		s.refusal = ""
		s.times = s.times.renewed(time.Duration(beat.GetTtl())*time.Second, sent, sent.after(roundTrip))
	}
	return nil
}

// processLabels returns the labels by which tools name a holder. They omit the command's arguments,
// which may contain secrets.
var processLabels = sync.OnceValue(func() map[string]string {
	host, _ := os.Hostname()
	program, _ := os.Executable()
	return map[string]string{
		"host":    strings.ToValidUTF8(host, "?"),
		"pid":     strconv.Itoa(os.Getpid()),
		"command": strings.ToValidUTF8(filepath.Base(program), "?"),
	}
})

// withProcessLabels adds the labels of this process to the application's, if there is room. The
// result must not be changed.
func withProcessLabels(labels map[string]string) map[string]string {
	if len(labels) == 0 {
		return processLabels()
	}

	all := maps.Clone(processLabels())
	maps.Copy(all, labels)
	if len(all) > labelsMax {
		return labels
	}
	return all
}

// randomID returns a positive number.
func randomID() int64 { return mathrand.Int64N(1<<62) + 1 }
