// Unary calls: retries, failover and authentication.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

const (
	// attemptTimeout is the time limit for the first attempt of a call that may be repeated.
	attemptTimeout = 3 * time.Second
	// outagePause separates two calls of a waiter that outlasts an outage.
	outagePause = 100 * time.Millisecond
	// redialInterval limits how often errors of a member cause a new connection to it.
	redialInterval = time.Second
	// reserveMax limits the time that must remain for the response to a retry.
	reserveMax = 500 * time.Millisecond
)

var errSilent = &fault{"no response in time", true}

var renewalMethods = []string{"/tenure.v1.Sessions/Beat", "/etcdserverpb.Lease/LeaseKeepAlive", "/tenure.v1.Registry/Beat"}

// authDisabled stands for the token of a client that logged in while authentication was disabled.
var authDisabled = new(string)

// call describes a request.
type call struct {
	method string
	in     proto.Message
	out    proto.Message
	// wait is called before each attempt, and returns how long the server may hold the response.
	wait func() time.Duration
	// once: a request that may have been executed is not sent again.
	once bool
	// cleanup: the call gives something back, and is allowed while the client closes.
	cleanup bool
	// cluster is set if the request has a meaning only there, as it names a session or a grant.
	cluster    *cluster
	trace      *trace
	interrupts interrupts
	// giveUp is when retries end. If it is 0, do derives it from the client's timeout, and try makes none.
	giveUp moment
}

// trace records the attempts of one or more calls.
type trace struct {
	// sent is when the last attempt started.
	sent moment
	// cluster is where the last attempt was meant to go.
	cluster *cluster
	// uncertain: an attempt got no response, so the server may have executed it, or still may.
	uncertain bool
}

func (c call) held() time.Duration {
	if c.wait == nil {
		return 0
	}
	return c.wait()
}

func (c call) traffic() traffic {
	switch {
	case c.wait != nil:
		return lasting
	case c.cleanup || slices.Contains(renewalMethods, c.method):
		return urgent
	}
	return ordinary
}

// do sends a request until a member answers it.
func (c *Client) do(ctx context.Context, call call) error {
	if !call.cleanup {
		call.interrupts.client = cmp.Or(call.interrupts.client, c.serving)
	}
	record := cmp.Or(call.trace, &trace{})
	attemptStart := now()
	call.giveUp = cmp.Or(call.giveUp, attemptStart.after(call.held()+c.timeout))
	total := time.Duration(call.giveUp - attemptStart)
	timeout := c.pool.pace.timeout(attemptTimeout, c.timeout/time.Duration(min(c.pool.size(), 2)))
	var pauses backoff
	var skipped skips
	var reported *fault

	unsent := ErrStale
	if call.cluster == nil {
		call.cluster, unsent = c.pin.get(), ErrUnavailable
	}

	for attempt := 1; call.interrupts.cause(ctx) == nil; attempt++ {
		record.sent, record.cluster = attemptStart, call.cluster
		bound := max(time.Duration(call.giveUp-attemptStart), 0)
		if !call.once {
			bound = min(bound, call.held()+timeout)
		}
		c.pool.avoid(skipped.rejected)
		err := c.try(ctx, call, bound)
		failed, isFault := errors.AsType[*fault](err)
		if !isFault {
			return err
		}

		record.uncertain = record.uncertain || failed.mayBeDone
		if call.interrupts.cause(ctx) != nil {
			break
		}
		if change := call.cluster.left(); change != nil {
			if call.once && failed.mayBeDone || !slices.Contains(portableMethods, call.method) {
				return fmt.Errorf("%w: %w", outcome(record.uncertain, unsent), change)
			}
			call.cluster, skipped = c.pin.get(), skips{}
		} else if cause := skipped.exhaust(c.pool, err); cause != nil {
			return fmt.Errorf("%w: %w", outcome(record.uncertain, ErrUnavailable), cause)
		}
		if call.once && failed.mayBeDone {
			return failed.final(true, attempt)
		}

		// An attempt that the time limit cuts short says less than the one before it.
		if reported == nil || call.giveUp.until() > 0 {
			reported = failed
		}
		if record.sent.elapsed() >= bound {
			// The link may be slow rather than dead.
			timeout = min(2*timeout, c.timeout)
		}

		// Another member is tried without a pause, unless all have failed in turn.
		var pause time.Duration
		if _, stays := err.(*postponed); stays || attempt%c.pool.size() == 0 {
			pause = pauses.pause()
		}
		if timeForRetry(pause, total, record.uncertain) >= call.giveUp.until() {
			return cmp.Or(skipped.last, reported).final(record.uncertain, attempt)
		}
		c.pool.watchdog.await(ctx, call.interrupts, nil, pause)
		attemptStart = now()
	}
	return call.interrupts.cause(ctx)
}

// timeForRetry returns how much of a call's total time must remain for an attempt after a pause. One
// without time for its response would turn a refusal into an unknown outcome.
func timeForRetry(pause, total time.Duration, isUncertain bool) time.Duration {
	if pause == 0 || isUncertain {
		return pause
	}
	return pause + min(reserveMax, total/20)
}

// try sends a request to the current member once, and to others only if that one falls silent. The call
// must name its cluster.
func (c *Client) try(ctx context.Context, call call, bound time.Duration) error {
	if c.pool.size() > 1 {
		call.interrupts.flight = &flight{client: c, caller: ctx, call: call, response: call.out.ProtoReflect().Type()}
	}

	err := c.attempt(ctx, call, call.traffic(), bound, call.invoke)
	if flight := call.interrupts.flight; flight != nil && flight.hedge != nil {
		return flight.hedge.settle(call, err)
	}
	return err
}

// invoke sends the request over a connection, and discards a response of another cluster.
func (c call) invoke(ctx context.Context, via link) error {
	err := via.invoke(ctx, c.method, c.in, c.out)
	if err != nil {
		return err
	}
	if err = c.cluster.accept(c.out); err != nil {
		proto.Reset(c.out)
	}
	return err
}

// exchange is one call or stream.
type exchange func(context.Context, link) error

// attempt runs an exchange with the current member. If the member fails, it returns a fault, and later
// attempts go to the next one. A lasting exchange is interrupted when the client leaves its member.
func (c *Client) attempt(ctx context.Context, call call, kind traffic, bound time.Duration, run exchange) error {
	pinned := call.cluster
	if change := pinned.left(); change != nil {
		return &fault{change.Error(), false}
	}

	route := c.pool.route()
	connection, err := c.pool.borrow(route.member, call.method, kind)
	if err != nil {
		return err
	}
	defer c.pool.giveBack(connection, kind)
	if slices.Contains(openingMethods, call.method) {
		c.pool.resolveAhead(route.member)
	}
	if kind == lasting {
		call.interrupts.route = route.active
	}
	if flight := call.interrupts.flight; flight != nil {
		flight.route, flight.connection = route, connection
	}
	ctx, entry := c.pool.watchdog.watch(ctx, call.interrupts, bound, errSilent)
	defer c.pool.watchdog.release(entry)

	err = c.authenticated(ctx, pinned, route.loginTurn(kind), link{connection: connection, clusterID: pinned.demand()}, run)
	if isErrorPage(err) && pinned.demand() != "" {
		err = &fault{err.Error(), true}
	}
	if other, isMismatch := err.(*mismatch); isMismatch {
		return c.resolveMismatch(pinned, route, other)
	}
	if err == errStop || isOutage(err) {
		// These come from a stream's own code, and are no response of the member.
		return err
	}
	later, stays := err.(*postponed)
	if failed, isFault := errors.AsType[*fault](err); isFault && !stays {
		return c.blame(ctx, route, kind, entry.since, failed)
	}

	answered := c.pool.watchdog.awake()
	route.answeredAt.Store(int64(answered))
	route.abandonedSince.Store(0)
	if stays {
		return &postponed{c.note(route, later.fault)}
	}
	if err == nil {
		c.recordSuccess(call, route, connection, answered-entry.since)
	}
	c.setState(nil, StateConnected, nil)
	return err
}

// recordSuccess passes a successful attempt on to the choice of a member.
func (c *Client) recordSuccess(call call, route *route, used *connection, took time.Duration) {
	if call.wait == nil {
		c.pool.pace.record(took)
	} else if took < c.pool.pace.patience() {
		route.trustedUntil.Store(0)
	}
	if slices.Contains(renewalMethods, call.method) {
		c.pool.renewedOver(route, used)
	}
	if slices.Contains(openingMethods, call.method) {
		c.lookForSplit(call.cluster)
		// Per-RPC credentials need no login.
		c.hasLoggedIn.CompareAndSwap(false, c.name == "" && len(c.dialing) > 0)
	}
	if call.interrupts.flight != nil && !c.orderedEndpoints && route.surveys.startsAfter(took, headerOf(call.out).GetRaftTerm()) {
		go func() { route.surveys.finish(c.survey(route)) }()
	}
}

// blame leaves the member of a failed attempt, unless the caller only gave up early. It returns the
// fault to report.
func (c *Client) blame(ctx context.Context, route *route, kind traffic, sent time.Duration, failed *fault) error {
	if context.Cause(ctx) == errMoved {
		return &fault{errMoved.text, failed.mayBeDone}
	}

	silent := failed == errSilent || context.Cause(ctx) == errSilent
	if !silent && expired(ctx) {
		// The member is not to blame for an impatient caller, unless it never responds. Such attempts may
		// all end too early to start a check.
		if kind == lasting {
			return failed
		}
		if silent = route.abandon(sent, c.pool.watchdog.awake()) >= 2*c.pool.pace.patience(); !silent {
			return failed
		}
	}

	if silent {
		failed = &fault{errSilent.text, failed.mayBeDone}
	}
	rejection := failed.rejectedHandshake()
	if rejection != "" {
		failed = &fault{rejection + "; check the CA, the host name and the client certificate", false}
	} else if !c.wasConnected.Load() && hangUp.MatchString(failed.text) {
		failed = &fault{failed.text + hangUpAdvice, failed.mayBeDone}
	}
	failed = c.note(route, failed)

	// The end of a stream says little about its member, as proxies cut idle ones.
	suspect := silent || kind != lasting || !failed.mayBeDone
	if suspect && route.responsive.Err() == nil {
		c.setState(nil, StateSuspended, failed)
	}
	// Behind a load balancer, only a new connection leads away from a member that has no quorum.
	// After a rejected handshake, gRPC would repeat its error even if the files have been renewed.
	c.pool.leave(route, silent || rejection != "" || suspect && route.since.elapsed() >= redialInterval)
	if rejection != "" {
		return &unusable{failed, route.member, ErrTLS}
	}
	return failed
}

// note records a fault, and returns it with the address of its member.
func (c *Client) note(route *route, failed *fault) *fault {
	failed = &fault{route.address + ": " + failed.text, failed.mayBeDone}
	c.log(slog.LevelDebug, "request failed", "error", failed)
	c.pool.lastFault.Store(failed)
	return failed
}

// expired reports whether a context has ended. It waits for a deadline that is about to pass, since
// the server may notice that first.
func expired(ctx context.Context) bool {
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < time.Millisecond {
		sleep(ctx, outagePause)
	}
	return ctx.Err() != nil
}

// authenticated runs an exchange with the user's token, and once more if that had expired.
func (c *Client) authenticated(ctx context.Context, pinned *cluster, turn chan struct{}, via link, run exchange) error {
	if c.name == "" {
		return errorOf(run(ctx, via))
	}

	var token *string
	var err error
	for range 2 {
		if token, err = c.logIn(ctx, pinned, turn, via, token); err != nil {
			return loginFailure(err)
		}

		if err = run(ctx, link{via.connection, via.clusterID, token}); !needsLogin(err) {
			return errorOf(err)
		}
		if hintOf(err).mayBeDone {
			// Only the caller knows whether the exchange may be repeated.
			pinned.token.CompareAndSwap(token, nil)
			return &postponed{&fault{err.Error(), true}}
		}
	}
	return &postponed{&fault{err.Error(), false}}
}

// loginFailure returns the error of a call that was not sent because its login has failed.
func loginFailure(err error) error {
	switch failed := err.(type) {
	case *mismatch:
		failed.executed = false
	case *fault:
		return &fault{"cannot log in: " + failed.text, false}
	case *postponed:
		return &postponed{&fault{"cannot log in: " + failed.text, false}}
	}
	return err
}

// logIn returns a token other than the refused one. Callers that wait for one turn share a login.
func (c *Client) logIn(ctx context.Context, pinned *cluster, turn chan struct{}, via link, refused *string) (*string, error) {
	if token := pinned.token.Load(); token != nil && token != refused {
		return token, nil
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	select {
	case turn <- struct{}{}:
		defer func() { <-turn }()
	case <-ctx.Done():
		return nil, errSilent
	}
	if token := pinned.token.Load(); token != nil && token != refused {
		return token, nil
	}

	in := &etcd.AuthenticateRequest{Name: c.name, Password: c.password}
	out := &etcd.AuthenticateResponse{}
	err := call{method: "/etcdserverpb.Auth/Authenticate", in: in, out: out, cluster: pinned}.invoke(ctx, via)
	token := &out.Token
	switch {
	case err == nil:
		c.hasLoggedIn.Store(true)
	case strings.Contains(err.Error(), "authentication is not enabled"):
		token = authDisabled
	default:
		return nil, errorOf(err)
	}
	pinned.token.Store(token)
	return token, nil
}
