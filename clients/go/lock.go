package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// waitAtOnce is the longest time that one request waits for the grant; then another one is sent.
const waitAtOnce = 20 * time.Second

// overdueAfter is how long a request may stay open after a report has shown that it no longer waits.
const overdueAfter = 500 * time.Millisecond

var errOverdue = errors.New("the response is overdue")

// Lock is a lock, or several that are acquired together.
type Lock struct {
	client *Client
	specs  []*wire.LockSpec
	claims []claim
	// line is that of the first lock. Its earlier requests would be served first in any case.
	line   lineID
	wait   time.Duration
	delay  *int64
	labels map[string]string
	// holdLimit is forever without HoldAtMost.
	holdLimit time.Duration
}

// LockOption is a setting of a lock.
type LockOption func(*Lock)

// Wait limits the time to wait, which includes connecting and opening the session. 0 fails at once.
// Until then, the request outlasts outages, the expiry of its session and a full quota.
// If the cluster stays unreachable, it fails up to 5 s after the limit, or with 0 after the client's Timeout.
// Without a limit, Acquire waits for the lock as long as its context, and for the session up to the client's
// Timeout.
func Wait(limit time.Duration) LockOption { return func(l *Lock) { l.wait = limit } }

// Shared holds a lock together with other shared holders.
func Shared() LockOption {
	return func(l *Lock) {
		for _, spec := range l.specs {
			spec.Mode = wire.LockMode_LOCK_MODE_SHARED
		}
	}
}

// Permits takes some of the permits of a semaphore.
func Permits(permits, of uint32) LockOption {
	return func(l *Lock) {
		for _, spec := range l.specs {
			spec.Mode, spec.Permits, spec.Capacity = wire.LockMode_LOCK_MODE_PERMITS, permits, of
		}
	}
}

// Delay gives the lock to others only after this time if its holder is lost. It is rounded up to
// whole seconds.
func Delay(delay time.Duration) LockOption {
	return func(l *Lock) { l.delay = new(roundUp(delay, time.Second)) }
}

// Label adds a label for people who look at the lock.
func Label(key, value string) LockOption { return func(l *Lock) { l.labels[key] = value } }

// Lock describes a lock.
func (c *Client) Lock(name string, options ...LockOption) *Lock {
	return c.LockAll([]string{name}, options...)
}

// LockAll describes several locks, of which all or none are acquired.
func (c *Client) LockAll(names []string, options ...LockOption) *Lock {
	lock := &Lock{client: c, wait: forever, holdLimit: forever, labels: map[string]string{}}
	for _, name := range names {
		lock.specs = append(lock.specs, &wire.LockSpec{Name: name})
		lock.claims = append(lock.claims, claim{name: name})
		lock.line.lock = names[0]
	}
	for _, option := range options {
		option(lock)
	}
	return lock
}

// Do runs work while it holds the lock, and releases it afterwards, also if work panics. The context of
// work ends before the server gives the lock to others; context.Cause then returns a LostError with the
// reason. A failed release is retried in the background.
//
// Locks are not reentrant. A request that would wait for this grant fails with ErrDeadlock if it is
// made on the goroutine of work, or with a cancellable context derived from its own. Locks from Acquire
// are not checked, nor are permits while others hold some too.
func (l *Lock) Do(ctx context.Context, work func(context.Context, *Locked) error) error {
	held, err := l.acquire(ctx)
	if err != nil {
		return err
	}
	return held.run(ctx, func(ctx context.Context) error { return work(ctx, held) })
}

// Acquire waits for the lock. It returns ErrBusy if it is not granted in time. A call that fails or is
// cancelled leaves nothing behind; new requests wait while 16 cancelled ones are being ended. Call Release
// when the work has stopped, also after a loss.
//
// Up to 256 requests of a client are in the queue of one lock. Further ones join it in order as those leave.
func (l *Lock) Acquire(ctx context.Context) (*Locked, error) {
	held, err := l.acquire(ctx)
	if err != nil {
		return nil, err
	}

	if !l.enterHandle(held.Held) {
		held.acquisition.end()
		return nil, errClosing
	}
	return held, nil
}

// enterHandle counts a handle as running work until its end. It returns false if the client is closing.
func (l *Lock) enterHandle(held *Held) bool {
	// Under this lock, Close cannot take the handle for a request that it may end.
	a := held.acquisition
	a.session.lock.Lock()
	defer a.session.lock.Unlock()

	id := takeMark()
	held.isHandle = true
	if !l.client.running.enter(id, held) {
		return false
	}

	stop := context.AfterFunc(a.life, func() {
		l.endIfDropped(a)
		l.client.running.exitHandle(id)
	})
	a.stopWatching = func() {
		if stop() {
			l.client.running.exitHandle(id)
		}
	}
	return true
}

// endIfDropped waits for the release of a lost grant. If the application has dropped it, its other locks
// are freed as if the session had expired.
func (l *Lock) endIfDropped(a *acquisition) {
	limit := a.session.deadline().ttl
	if l.delay != nil {
		limit += time.Duration(*l.delay) * time.Second
	}
	if a.limit.until() == 0 {
		// enforceLimit frees them.
		limit = forever
	}

	if !await(a.session.life, a.tried, limit) && a.session.life.Err() == nil {
		a.end()
	}
}

func (l *Lock) acquire(ctx context.Context) (*Locked, error) {
	if l.holdLimit <= 0 {
		return nil, fmt.Errorf("the limit of HoldAtMost must be positive, got %v", l.holdLimit)
	}

	enclosing := l.client.enclosing(ctx)
	ctx = markNested(ctx, enclosing)
	held, err := l.acquireUnder(ctx, enclosing)
	if err != nil {
		return nil, err
	}

	held.enclosing, held.admission = enclosing, l.client.admission(ctx)
	return held, nil
}

// acquireUnder waits for the lock, unless it would wait for one of the caller's own grants.
func (l *Lock) acquireUnder(ctx context.Context, enclosing []*Held) (*Locked, error) {
	giveUp := fromNow(l.wait)
	nested := false
	for _, spec := range l.specs {
		own := heldBy(enclosing, spec.GetName())
		if blocksItself(spec, own, nil) {
			return nil, deadlock(spec.GetName(), l.wait)
		}
		nested = nested || len(own) > 0
	}

	// Whether a compatible nested request waits for itself depends on the queue.
	if nested {
		held, err := l.acquireBy(ctx, now())
		busy, isBusy := errors.AsType[*busyError](err)
		if !isBusy {
			return held, err
		}
		for _, spec := range l.specs {
			if name := spec.GetName(); name == busy.obstacle.GetName() && blocksItself(spec, heldBy(enclosing, name), busy.obstacle) {
				return nil, deadlock(name, l.wait)
			}
		}
	}
	return l.acquireBy(ctx, giveUp)
}

func (l *Lock) acquireBy(ctx context.Context, giveUp moment) (*Locked, error) {
	return obtain(ctx, l.client, giveUp, func(ctx context.Context, session *Session) (*Locked, error) {
		turns := turns{session: session, lock: l.line}
		defer turns.pass()
		if err := turns.take(ctx, giveUp); err != nil {
			return nil, err
		}
		if err := session.admit(ctx, giveUp); err != nil {
			return nil, err
		}

		a, in := l.begin(ctx, session)
		grants, err := awaitGrants(ctx, a, in, &turns, giveUp)
		if err == nil {
			err = session.ruleOutSplit(ctx)
		}
		if err == nil {
			err = a.accept(grants[0].GetToken())
		}

		switch {
		case err == nil:
			a.limit = fromNow(l.holdLimit)
			held := newLocked(a, in, grants)
			if a.limit != never {
				go l.enforceLimit(a)
			}
			return held, nil
		case errors.Is(err, ErrBusy):
			// The caller may exit next, and must not stay in the queue.
			a.end()
			session.await(ctx, a.tried, attemptTimeout)
		case errors.Is(err, errSlotDone):
			// The same holds after a skip, which has cancelled the context.
			a.end()
			await(context.WithoutCancel(ctx), a.tried, attemptTimeout)
		default:
			a.end()
		}
		return nil, err
	})
}

// begin starts an acquisition, and returns it with its request.
func (l *Lock) begin(ctx context.Context, session *Session) (*acquisition, *wire.AcquireLockRequest) {
	var previous *acquisition
	session.lock.Lock()
	for _, claim := range l.claims {
		previous = cmp.Or(previous, session.claims[claim])
	}
	a := session.begin(l.claims)
	a.owner = session.takeOwner()
	session.lock.Unlock()

	// A cancelled request of this client must not make the lock look busy.
	if previous != nil && l.wait < attemptTimeout {
		session.await(ctx, previous.tried, attemptTimeout)
	}

	in := &wire.AcquireLockRequest{Locks: l.specs, SessionId: session.id, OwnerId: a.owner, AcquisitionId: a.id, DelayS: l.delay}
	if len(l.labels) == 0 && l.client.isDirect() {
		in.ProtoReflect().SetUnknown(encodedProcessLabels())
	} else {
		in.Labels = withProcessLabels(l.labels)
	}
	return a, in
}

// encodedProcessLabels returns the usual labels as a field of a request. Encoding a map costs more than
// all other fields together.
var encodedProcessLabels = sync.OnceValue(func() []byte {
	// Only invalid UTF-8 could fail, which these labels do not contain.
	encoded, _ := proto.Marshal(&wire.AcquireLockRequest{Labels: processLabels()})
	return encoded
})

// awaitGrants repeats a request until the locks are granted or the time is up.
func awaitGrants(ctx context.Context, a *acquisition, in *wire.AcquireLockRequest, turns *turns, giveUp moment) ([]*wire.LockGrant, error) {
	out := &wire.AcquireLockResponse{}
	request := call{method: "/tenure.v1.Locks/Acquire", in: in, out: out, trace: &a.attempts}
	in.WaitMs = new(int64(0))
	// A broken connection must not cost the place in the queue.
	if in.KeepPlace = giveUp.until() > 0; in.KeepPlace {
		in.HasDeadline = giveUp != never
		request.interrupts.waiter = a
		request.wait = waitUntil(giveUp, in)
		if turns.isBrief {
			request.wait = waitUntil(now(), in)
		}
	}

	for {
		err := a.session.request(ctx, request)
		switch cause := a.session.interrupted(ctx); {
		case cause != nil:
			return nil, cause
		case err == errOverdue:
			a.isOverdue.Store(false)
			continue
		case isPassingOutage(err) && giveUp.until() > 0:
			a.session.await(ctx, nil, min(giveUp.until(), outagePause))
			continue
		case err != nil:
			return nil, err
		case len(out.GetGrants()) > 0:
			return out.GetGrants(), nil
		case out.GetOutcome() == wire.AcquireLockResponse_QUEUED && giveUp.until() > 0:
			turns.passBrief()
			request.wait = waitUntil(giveUp, in)
			continue
		case !in.KeepPlace && !a.attempts.uncertain:
			// The only attempt was refused, so there is nothing to give back.
			a.release = func(interrupts) (bool, error) { return true, nil }
		}
		return nil, &busyError{a.name(), out.GetObstacle()}
	}
}

// waitUntil returns a function that sets the wait of a request's next attempt. That is at least a
// millisecond, because a request without a wait does not join the queue.
func waitUntil(end moment, in *wire.AcquireLockRequest) func() time.Duration {
	return func() time.Duration {
		span := min(max(end.until(), time.Millisecond), waitAtOnce)
		if millis := roundUp(span, time.Millisecond); millis != in.GetWaitMs() {
			in.WaitMs = new(millis)
		}
		return span
	}
}

// Locked is a lock that is held.
type Locked struct {
	*Held
	grants []*wire.LockGrant
}

func newLocked(a *acquisition, request *wire.AcquireLockRequest, grants []*wire.LockGrant) *Locked {
	var guards []*wire.Guard
	for _, grant := range grants {
		guards = append(guards, grant.GetGuard())
	}

	if len(grants) == 1 {
		a.release = func(events interrupts) (bool, error) {
			in := &wire.ReleaseLockRequest{
				Name: grants[0].GetName(), Token: a.token,
				SessionId: a.session.id, OwnerId: a.owner, AcquisitionId: a.id,
			}
			out := &wire.ReleaseLockResponse{}
			release := call{method: "/tenure.v1.Locks/Release", in: in, out: out, cleanup: true, interrupts: events}
			err := a.session.do(context.Background(), release)
			released := out.GetOutcome() == wire.ReleaseLockResponse_RELEASED

			// No delayed request may still name the owner.
			if released && !a.attempts.uncertain {
				a.session.spareOwner(a.owner)
			}
			return released, err
		}
	}
	return &Locked{hold(a, request.GetLocks(), guards...), grants}
}

// Tokens returns the token of each lock, by name.
func (l *Locked) Tokens() map[string]int64 {
	tokens := map[string]int64{}
	for _, grant := range l.grants {
		tokens[grant.GetName()] = grant.GetToken()
	}
	return tokens
}

// ReleaseRequested receives a reason when another client asks for the lock. The holder decides.
func (l *Locked) ReleaseRequested() <-chan string { return l.acquisition.requests() }

// Release releases this grant, and never a later one. After a revocation it lets successors start
// without waiting for the rest of the TTL. It may be called twice. If no member answers, it returns the
// error and goes on in the background while the session lasts.
func (l *Locked) Release() error {
	wasValid := l.loss() == nil
	if err := l.acquisition.endAndWait(); wasValid {
		return err
	}
	return nil
}
