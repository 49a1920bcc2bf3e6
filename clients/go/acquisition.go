// The life of one request for a lock or a term, until the server has confirmed its end.

package tenure

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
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
	// id is 0 if the acquisition is untracked.
	id     int64
	claims []claim
	// life ends with a LostError, at the latest with the session's.
	life     context.Context
	endLife  context.CancelCauseFunc
	attempts trace

	// token is 0 until the grant has arrived. It is written under the session's lock.
	token int64
	// used: the application has got the grant.
	used bool
	// limit is when the grant ends even if the session is renewed. It is set before the grant is used.
	limit moment
	// stoppedWaiting signals a report that does not list the acquisition as waiting.
	stoppedWaiting chan struct{}
	// asked delivers requests to release or hand over; lastAsked filters their repetitions.
	asked     chan string
	lastAsked proto.Message

	// release gives a valid grant back, and returns true if that has ended the acquisition.
	release func() (bool, error)
	// leave ends the acquisition in any state.
	leave func() error
	// streams counts the streams of an untracked acquisition, which could revive it after its end.
	streams sync.WaitGroup

	ending sync.Once
	// tried is closed after the first try to end the acquisition, whose result is endErr.
	tried  chan struct{}
	endErr error
	// finished is closed once nothing more is sent for this acquisition.
	finished chan struct{}
}

// begin starts an acquisition, which the caller must end. The call leave ends it if it is untracked.
// The session's lock must be held.
func (s *Session) begin(claims []claim, leave call) *acquisition {
	a := &acquisition{
		session: s, claims: claims, limit: never,
		stoppedWaiting: make(chan struct{}, 1), asked: make(chan string, 1),
		tried: make(chan struct{}), finished: make(chan struct{}),
	}
	a.life, a.endLife = context.WithCancelCause(s.life)

	if s.tracks {
		s.track(a)
		a.leave = func() error { return s.endTracked(a.id) }
	} else {
		leave.cleanup = true
		a.leave = func() error { return s.do(context.Background(), leave) }
	}
	return a
}

func (a *acquisition) name() string {
	var names []string
	for _, claim := range a.claims {
		names = append(names, claim.name)
	}
	return strings.Join(names, ", ")
}

func (a *acquisition) isCandidacy() bool { return len(a.claims) > 0 && a.claims[0].candidate != "" }

// accept records a grant. It fails if the grant is already invalid, as the response may be old.
func (a *acquisition) accept(token int64) error {
	s := a.session
	s.lock.Lock()
	defer s.lock.Unlock()

	a.token = token
	s.floor = max(s.floor, token)
	if a.id != 0 {
		s.verify(a)
	}

	if s.remaining() == 0 {
		return context.Cause(s.life)
	}
	if a.life.Err() != nil {
		return errRestart
	}

	a.used = true
	s.client.log(slog.LevelDebug, "granted", "name", a.name(), "token", token)
	return nil
}

// lose tells the holder to stop. The server is not told before end is called.
func (a *acquisition) lose(reason string) {
	if a.life.Err() == nil {
		a.session.client.log(slog.LevelWarn, "grant lost", "name", a.name(), "reason", reason)
		a.endLife(&LostError{reason})
	}
}

// ask passes a request to release or hand over to the holder, once. The session's lock must be held.
func (a *acquisition) ask(request proto.Message, text string) {
	if !proto.Equal(a.lastAsked, request) {
		a.retract()
		a.lastAsked = request
		offer(a.asked, text)
	}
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
	a.ending.Do(func() {
		s := a.session
		s.lock.Lock()
		defer s.lock.Unlock()

		valid := s.remaining() > 0 && a.life.Err() == nil
		if a.isCandidacy() {
			a.endLife(errResigned)
		} else {
			a.endLife(errReleased)
		}
		for _, claim := range a.claims {
			s.claims[claim] = a
		}
		if !a.used {
			s.countAbandoned(1)
		}
		s.releases.run(s.life, func() { a.giveBack(valid) })
	})
}

// endAndWait calls end, and returns the result of its first try. After a lost session, no failure is
// reported.
func (a *acquisition) endAndWait() error {
	a.end()

	if !await(a.session.life, a.tried, forever) || a.session.life.Err() != nil {
		await(context.Background(), a.tried, lostWait)
		return nil
	}
	return a.endErr
}

// giveBack ends the acquisition at the server. It retries for as long as the session may exist there.
func (a *acquisition) giveBack(valid bool) {
	defer a.finish()
	client := a.session.client
	a.streams.Wait()

	done := a.used && a.session.missedDeadline()
	var err error
	if !done && valid && a.release != nil {
		done, err = a.release()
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
	for isOutage(err) && a.session.atServer() > 0 && sleep(client.life, pauses.pause()) {
		err = a.leave()
	}

	if !a.used {
		a.session.lock.Lock()
		a.session.countAbandoned(-1)
		a.session.lock.Unlock()
	}
	if a.id == 0 && a.attempts.uncertain {
		a.leaveAgain()
	}
}

// finish frees the ID and the claims of an acquisition.
func (a *acquisition) finish() {
	s := a.session
	s.lock.Lock()
	defer s.lock.Unlock()

	if a.id != 0 {
		delete(s.tracked, a.id)
		s.finished = append(s.finished, a.id)
	}
	for _, claim := range a.claims {
		if s.claims[claim] == a {
			delete(s.claims, claim)
		}
	}
	close(a.finished)
}
