// Leaves a member that answers neither calls nor a probe. The watchdog's reviews start all of this, so a
// call that is answered in time costs no goroutine and no timer. Times are those of its clock.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// waiterPatiences is the number of patiences for which waiters rely on a check that was answered.
const waiterPatiences = 10

// silencePenalty is how long a silent member is omitted from the round of endpoints.
const silencePenalty = 2 * time.Second

// silence is what the attempts of a route share about their member's responses.
type silence struct {
	answeredAt atomic.Int64
	// abandonedSince is when the first attempt was sent that its caller gave up on since a call was last
	// answered, or 0.
	abandonedSince atomic.Int64
	// checkedAt is the start of the last check, which covers all attempts that were sent before.
	checkedAt  atomic.Int64
	isChecking atomic.Bool
	// trustedUntil delays the checks of attempts that may wait for a grant.
	trustedUntil atomic.Int64
	// responsive ends once a check has found the member silent, and another one that responds.
	responsive context.Context
	markSilent context.CancelCauseFunc
}

// abandon records an attempt that its caller gave up on, and returns for how long all have ended so.
func (s *silence) abandon(sent, current time.Duration) time.Duration {
	s.abandonedSince.CompareAndSwap(0, int64(sent))
	return current - cmp.Or(time.Duration(s.abandonedSince.Load()), current)
}

// flight is an attempt of a client that has other members to turn to.
type flight struct {
	client *Client
	caller context.Context
	call   call
	// The attempt sets route and connection.
	route      *route
	connection *connection
	// response is the type of call.out, which the attempt may be writing to.
	response protoreflect.MessageType
	// hedge is set by the watchdog, and may be read once that has released the attempt.
	hedge *hedge
}

// review acts on an unanswered attempt, and returns when to do so again. The watchdog's lock is held.
func (f *flight) review(entry *watched, current time.Duration) time.Duration {
	route := f.route
	if route.responsive.Err() != nil {
		f.divert(entry)
		return forever
	}
	if route.isChecking.Load() || time.Duration(route.checkedAt.Load()) > entry.since {
		return forever
	}

	patience := f.client.pool.pace.patience()
	due := max(entry.since, time.Duration(route.answeredAt.Load())) + patience
	if f.call.wait != nil {
		due = max(due, time.Duration(route.trustedUntil.Load()))
	}
	if current < due {
		return due
	}

	route.isChecking.Store(true)
	route.checkedAt.Store(int64(current))
	go f.client.checkSilence(route, patience)
	return forever
}

// checkSilence probes a route's member and, if that stays silent, moves to the first other one that responds.
func (c *Client) checkSilence(route *route, patience time.Duration) {
	defer route.isChecking.Store(false)
	watchdog := &c.pool.watchdog
	ctx, endCheck := context.WithCancel(context.Background())
	defer endCheck()

	hasAnswered := func() bool { return route.answeredAt.Load() >= route.checkedAt.Load() }
	go func() {
		if _, err := c.probe(ctx, route.member); err != errSilent && ctx.Err() == nil {
			route.answeredAt.Store(int64(watchdog.awake()))
			endCheck()
		}
	}()

	waiting, entry := watchdog.watch(ctx, interrupts{}, patience, errSilent)
	<-waiting.Done()
	watchdog.release(entry)

	var other *member
	if !hasAnswered() {
		other = c.firstToRespond(ctx, c.pool.others(route.member))
	}

	switch {
	case hasAnswered():
		route.trustedUntil.Store(int64(watchdog.awake() + waiterPatiences*patience))
	case other != nil:
		// The patience doubles, so that a client of an overloaded cluster soon stops moving.
		c.pool.pace.record(patience)
		route.failed.record()
		route.fellSilent.record()
		if c.pool.move(route, other) {
			c.log(slog.LevelInfo, "left a silent member", "from", route.address, "to", other.address)
		}
		route.markSilent(errMoved)
		watchdog.wake()
	}
}

// firstToRespond probes members concurrently. It returns nil if all probes fail.
func (c *Client) firstToRespond(ctx context.Context, members []*member) *member {
	results := make(chan *member, len(members))
	for _, m := range members {
		go func() {
			// etcd lacks the method.
			if _, err := c.probe(ctx, m); err == nil || status.Code(err) == codes.Unimplemented {
				results <- m
			} else {
				results <- nil
			}
		}()
	}

	for range members {
		if m := <-results; m != nil {
			return m
		}
	}
	return nil
}

// hedge is a copy of a call that runs, with its own retries, beside an attempt at a silent member.
type hedge struct {
	out    proto.Message
	trace  trace
	cancel context.CancelCauseFunc
	result chan error
}

// divert takes a call from its silent member to the current one, if that is safe. Waiting calls have
// moved with their route, and a session repeats its renewals itself.
func (f *flight) divert(first *watched) {
	if f.call.once {
		// The request has not been sent. gRPC's error then says so, which allows another attempt.
		if f.connection.GetState() == connectivity.Connecting {
			first.ctx.cancel(errMoved)
		}
		return
	}
	if f.hedge != nil || f.call.wait != nil || f.call.giveUp.until() == 0 {
		return
	}

	ctx, cancel := context.WithCancelCause(f.caller)
	second := &hedge{out: f.response.New().Interface(), trace: trace{uncertain: true}, cancel: cancel, result: make(chan error, 1)}
	f.hedge = second

	repeated := f.call
	repeated.out, repeated.trace = second.out, &second.trace
	go func() {
		second.result <- f.client.do(ctx, repeated)
		first.ctx.cancel(errMoved)
	}()
}

// settle returns the result of a call from that of its first attempt. The hedge has ended by then.
func (h *hedge) settle(call call, first error) error {
	defer h.cancel(nil)
	record := cmp.Or(call.trace, &trace{})

	if _, isFault := errors.AsType[*fault](first); !isFault {
		h.cancel(errMoved)
		<-h.result
		record.uncertain = true
		return first
	}

	err := <-h.result
	*record = h.trace
	proto.Reset(call.out)
	proto.Merge(call.out, h.out)
	return err
}
