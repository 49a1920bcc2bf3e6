// Limits the requests for locks that a session has at the server. The others wait in this process.
//
// Thousands of calls at once delay the releases and renewals. Their timeouts make the client change its
// connection and repeat all open calls, so the server would never catch up.

package tenure

import (
	"container/list"
	"context"
	"fmt"
)

// turnsMax is the number of requests of one line that may be at the server.
const turnsMax = 256

// line has the requests that compete for the same turns.
type line struct {
	// taken counts the turns in use.
	taken int
	// behind has a channel for each request without a turn, in order of arrival. It is created on first use.
	behind *list.List
}

// lineID names the line of the waiters for one lock, or else briefLine.
type lineID struct {
	lock    string
	isBrief bool
}

// briefLine is for the calls that the server answers without waiting for a lock. It never stands still, so
// waiters cannot keep a request from a free lock.
var briefLine = lineID{isBrief: true}

// turns are the permissions of one request.
type turns struct {
	session *Session
	lock    lineID
	// mayQueue is a turn in the line of the lock, and isBrief one in briefLine.
	mayQueue, isBrief bool
}

// take waits until the request may be sent. The caller must call pass, also after an error.
//
// A request without time left does not queue, and so needs only a turn in briefLine. A waiter needs one
// for its first call if the session has many others.
func (t *turns) take(ctx context.Context, giveUp moment) error {
	s := t.session
	isCrowded := true
	if giveUp.until() > 0 {
		t.mayQueue, isCrowded = s.awaitTurn(ctx, t.lock, giveUp)
	}
	if t.mayQueue && !isCrowded {
		return nil
	}

	t.isBrief, _ = s.awaitTurn(ctx, briefLine, max(giveUp, fromNow(s.client.timeout)))
	if err := s.interrupted(ctx); err != nil || t.isBrief {
		return err
	}
	return fmt.Errorf("%w: the cluster has not yet served %d earlier requests of this client", ErrUnavailable, turnsMax)
}

// passBrief gives up the turn in briefLine, once the request is known to be queued.
func (t *turns) passBrief() {
	if t.isBrief {
		t.isBrief = false
		t.session.passTurn(briefLine)
	}
}

// pass gives up all turns.
func (t *turns) pass() {
	t.passBrief()
	if t.mayQueue {
		t.session.passTurn(t.lock)
	}
}

// awaitTurn takes a turn, unless the request is interrupted or its time ends before. It also reports
// whether all lines together have more than turnsMax turns in use.
func (s *Session) awaitTurn(ctx context.Context, id lineID, giveUp moment) (hasTurn, isCrowded bool) {
	s.lock.Lock()
	defer s.lock.Unlock()

	line := s.lines[id]
	if line.taken < turnsMax {
		line.taken++
		s.lines[id] = line
		s.turnsTaken++
		return true, s.turnsTaken > turnsMax
	}

	if line.behind == nil {
		line.behind = list.New()
		s.lines[id] = line
	}
	turn := make(chan struct{})
	place := line.behind.PushBack(turn)

	s.lock.Unlock()
	// A timer has another clock, and can fire before the limit.
	for !isClosed(turn) && giveUp.until() > 0 && s.interrupted(ctx) == nil {
		s.await(ctx, turn, giveUp.until())
	}
	s.lock.Lock()

	line.behind.Remove(place)
	return isClosed(turn), s.turnsTaken > turnsMax
}

// passTurn hands a turn to the next request of its line.
func (s *Session) passTurn(id lineID) {
	s.lock.Lock()
	defer s.lock.Unlock()

	line := s.lines[id]
	if line.behind != nil && line.behind.Len() > 0 {
		close(line.behind.Remove(line.behind.Front()).(chan struct{}))
		return
	}

	s.turnsTaken--
	if line.taken--; line.taken > 0 {
		s.lines[id] = line
	} else {
		delete(s.lines, id)
	}
}
