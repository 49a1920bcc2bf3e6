// The life of one request for a lock or a term, until the server has confirmed its end.

package tenure

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
)

// lostWait is how long a caller waits for the server to confirm an end after the session was lost.
const lostWait = time.Second

var (
	// errRestart reports that an acquisition has ended before the application got its grant.
	errRestart  = errors.New("the acquisition ended before it was used")
	errReleased = &LostError{"it was released"}
	errResigned = &LostError{"it resigned"}
)

// acquisition is one request for a grant, with all its retries.
type acquisition struct {
	session *Session
	id      int64
	claims  []claim
	// owner is the owner ID of a lock.
	owner string
	// life ends with a LostError, at the latest with the session's.
	life     *lazyContext
	attempts trace
	signals  stopSignals

	// token is 0 until the grant has arrived. It is written under the session's lock.
	token int64
	// used: the application has got the grant.
	used bool
	// limit is when the grant ends even if the session is renewed. It is set before the grant is used.
	limit moment
	// stoppedWaiting signals a report that does not list a candidacy as waiting.
	stoppedWaiting chan struct{}
	// questions delivers the latest question to a waiting candidate with a live rank. It is nil for others.
	// The session's lock guards the field.
	questions chan int64
	// For a lock, such a report sets isOverdue after a grace period, which doubles each time. The
	// session's lock guards grace and isInGrace.
	isOverdue atomic.Bool
	grace     time.Duration
	isInGrace bool
	// asked delivers requests to release or hand over; lastAsked filters their repetitions. The
	// channel is created on first use.
	asked     chan string
	lastAsked proto.Message
	// isListening is set once the holder has requested that channel.
	isListening bool
	// isStopping is set once a leader has been asked to stop or hand over.
	isStopping atomic.Bool

	// release gives a valid grant back, and returns true if that has ended the acquisition.
	release func(interrupts) (bool, error)

	// isEnding is guarded by the session's lock.
	isEnding bool
	// stopWatching, under the same lock, is set for a handle from Acquire, and is called at its end.
	stopWatching func()
	// tried is closed after the first try to end the acquisition, whose result is endErr.
	tried  chan struct{}
	endErr error
	// finished is closed once nothing more is sent for a candidacy.
	finished chan struct{}
}

// begin starts an acquisition, which the caller must end. The session's lock must be held.
func (s *Session) begin(claims []claim) *acquisition {
	a := &acquisition{session: s, claims: claims, life: &lazyContext{parent: s.life}, limit: never, tried: make(chan struct{})}
	s.track(a)
	return a
}

func (a *acquisition) names() (names []string) {
	for _, claim := range a.claims {
		names = append(names, claim.name)
	}
	return names
}

func (a *acquisition) name() string { return strings.Join(a.names(), ", ") }

func (a *acquisition) isCandidacy() bool { return len(a.claims) > 0 && a.claims[0].candidate != "" }

// expectResponse acts on a report that does not list the acquisition as waiting, although it has no
// grant yet. The session's lock must be held.
func (a *acquisition) expectResponse() {
	if a.isCandidacy() {
		offer(a.stoppedWaiting, struct{}{})
		return
	}
	if a.isInGrace {
		return
	}

	a.isInGrace, a.grace = true, max(2*a.grace, overdueAfter)
	time.AfterFunc(a.grace, func() {
		a.session.lock.Lock()
		defer a.session.lock.Unlock()
		a.isInGrace = false
		a.isOverdue.Store(true)
		a.session.client.pool.watchdog.wake()
	})
}

// accept records a grant. It fails if the grant is already invalid, as the response may be old.
func (a *acquisition) accept(token int64) error {
	s := a.session
	s.lock.Lock()
	defer s.lock.Unlock()

	a.token = token
	s.floor = max(s.floor, token)
	s.verify(a)

	if s.remaining() == 0 {
		return context.Cause(s.life)
	}
	if a.life.Err() != nil {
		return errRestart
	}

	a.used = true
	if s.client.debugs() {
		s.client.log(slog.LevelDebug, "granted", "name", a.name(), "token", token)
	}
	return nil
}

// lose tells the holder to stop. The server is not told before end is called.
func (a *acquisition) lose(reason string) {
	if a.life.Err() == nil {
		a.session.client.log(slog.LevelWarn, "grant lost", "name", a.name(), "reason", reason)
		a.life.cancel(&LostError{reason})
		a.signals.update()
	}
}

// ask passes a request to release or hand over to the holder, once. The session's lock must be held.
func (a *acquisition) ask(request proto.Message, text string) {
	if !proto.Equal(a.lastAsked, request) {
		a.retract()
		a.lastAsked = request
		offer(a.askedChannel(), text)
	}
}

// requests returns the channel of requests to release or hand over.
func (a *acquisition) requests() <-chan string {
	a.session.lock.Lock()
	defer a.session.lock.Unlock()
	a.isListening = true
	return a.askedChannel()
}

func (a *acquisition) askedChannel() chan string {
	if a.asked == nil {
		a.asked = make(chan string, 1)
	}
	return a.asked
}

// retract removes a request that the holder has not read. The session's lock must be held.
func (a *acquisition) retract() {
	a.lastAsked = nil
	select {
	case <-a.asked:
	default:
	}
}

// end gives the grant or the place in the queue back, in the background. This acknowledges a
// revocation, so the work under the grant must have stopped.
func (a *acquisition) end() {
	if isFirst, release := a.startEnding(); isFirst {
		go a.giveBack(release, nil)
	}
}

// startEnding ends the acquisition in this process. The first caller must end it at the server, and
// learns whether to try a release for that.
func (a *acquisition) startEnding() (isFirst, release bool) {
	s := a.session
	s.lock.Lock()
	defer s.lock.Unlock()
	if a.isEnding {
		return false, false
	}

	a.isEnding = true
	if a.stopWatching != nil {
		a.stopWatching()
	}
	release = s.remaining() > 0 && a.life.Err() == nil && a.release != nil
	if a.isCandidacy() {
		a.life.cancel(errResigned)
	} else {
		a.life.cancel(errReleased)
	}
	a.signals.update()
	for _, claim := range a.claims {
		s.claims[claim] = a
	}
	if !a.used {
		s.countAbandoned(1)
	}
	return true, release
}

// endAndWait is like end, but returns the result of the first try. After a lost session, no failure is
// reported.
func (a *acquisition) endAndWait() error {
	switch isFirst, release := a.startEnding(); {
	case release:
		// The usual release needs no other goroutine.
		done, err := a.release(interrupts{session: a.session.life})
		if done && err == nil {
			a.finish()
			close(a.tried)
			return nil
		}
		wasInterrupted := err != nil && a.session.life.Err() != nil
		go a.giveBack(wasInterrupted, err)
	case isFirst:
		go a.giveBack(false, nil)
	}

	if !await(a.session.life, a.tried, forever) || a.session.life.Err() != nil {
		await(context.Background(), a.tried, lostWait)
		return nil
	}
	return a.endErr
}

// giveBack ends the acquisition at the server. It retries for as long as the session may exist there.
// The error is that of a release that the caller has tried.
func (a *acquisition) giveBack(release bool, err error) {
	defer a.finish()
	client := a.session.client

	done := a.used && a.session.missedDeadline()
	if !done && release {
		done, err = a.release(interrupts{})
	}
	if !done && !isOutage(err) {
		err = a.leave()
	}
	if isLost(err) || err == ErrClosed {
		err = nil
	}
	if err != nil && a.used {
		client.log(slog.LevelWarn, "release failed", "name", a.name(), "error", err)
	}
	a.endErr = err
	close(a.tried)

	var pauses backoff
	for isOutage(err) && a.session.atServer() > 0 && sleep(client.serving, pauses.pause()) {
		err = a.leave()
	}

	if !a.used {
		a.session.lock.Lock()
		a.session.countAbandoned(-1)
		a.session.lock.Unlock()
	}
}

// leave ends the acquisition in any state.
func (a *acquisition) leave() error { return a.session.endTracked(a.id) }

// finish frees the ID and the claims of an acquisition.
func (a *acquisition) finish() {
	s := a.session
	s.lock.Lock()
	defer s.lock.Unlock()

	delete(s.tracked, a.id)
	s.finished = append(s.finished, a.id)
	for _, claim := range a.claims {
		if s.claims[claim] == a {
			delete(s.claims, claim)
		}
	}
	if a.finished != nil {
		close(a.finished)
	}
}
