// Moves to a member that is clearly faster.

package tenure

import (
	"log/slog"
	"slices"
	"sync"
	"time"
)

const (
	// gainMin is the least saving that is worth a move. Cheaper calls and members need no survey.
	gainMin = 5 * time.Millisecond
	// callsBeforeSurvey spares short-lived clients the probes.
	callsBeforeSurvey = 3
	surveyInterval    = time.Minute
	// unreadyInterval replaces surveyInterval while the own member is not ready.
	unreadyInterval = time.Second
	// failurePenalty is how long surveys ignore a member that the client has had to leave.
	failurePenalty = 10 * time.Second
	// probesPerCost allows for a probe that has to connect, and one that is delayed.
	probesPerCost = 3
	// noCost is the cost of a member that is not ready, or does not respond.
	noCost = forever
)

// surveys schedules the surveys of a route.
type surveys struct {
	lock     sync.Mutex
	calls    int64
	raftTerm uint64
	// isDue is set by the first calls and by a new term. It outlasts a survey that is running.
	isDue     bool
	isRunning bool
	// repeatAt is the uptime of the next regular survey, or 0 before the first.
	repeatAt time.Duration
}

// startsAfter records a successful call. If it returns true, the caller must run a survey.
func (s *surveys) startsAfter(took time.Duration, raftTerm uint64) bool {
	s.lock.Lock()
	defer s.lock.Unlock()

	starts := took >= gainMin && !s.isRunning && (s.isDue || s.repeatAt != 0 && uptime() >= s.repeatAt)
	if starts {
		s.isDue, s.isRunning = false, true
	}

	s.calls++
	if s.calls == callsBeforeSurvey || s.raftTerm != 0 && raftTerm > s.raftTerm {
		s.isDue = true
	}
	s.raftTerm = max(s.raftTerm, raftTerm)
	return starts
}

func (s *surveys) finish(repeatAfter time.Duration) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.isRunning, s.repeatAt = false, uptime()+repeatAfter
}

// survey measures the members, and moves to the cheapest if that is worth it.
func (c *Client) survey(route *route) {
	// Just after a change of leader, the own member may not be ready, or the best one may have failed a
	// call. Such a survey is repeated sooner.
	repeatAfter := surveyInterval
	defer func() { route.surveys.finish(repeatAfter) }()

	own, err := c.cost(route, route.member)
	if own == noCost && err == nil {
		repeatAfter = unreadyInterval
	}
	if own < gainMin || own == noCost {
		return
	}

	others := c.pool.others(route.member)
	costs := make([]time.Duration, len(others))
	var probes sync.WaitGroup
	for index, other := range others {
		if other.failedWithin(failurePenalty) {
			costs[index], repeatAfter = noCost, failurePenalty
		} else {
			probes.Go(func() { costs[index], _ = c.cost(route, other) })
		}
	}
	probes.Wait()

	if best, isWorthIt := cheapest(own, costs); isWorthIt && c.pool.move(route, others[best]) {
		c.log(slog.LevelDebug, "moved to a faster member", "from", route.address, "to", others[best].address, "saving", own-costs[best])
	}
}

// cost returns the round trip to the leader through a member, or noCost with the error of a failed probe.
func (c *Client) cost(during *route, m *member) (time.Duration, error) {
	least := noCost
	for count := 0; count < probesPerCost && least >= gainMin; count++ {
		sent := uptime()
		out, err := c.probe(during.active, m)
		if err != nil || !out.GetReady() {
			return noCost, err
		}
		least = min(least, uptime()-sent+time.Duration(out.GetLeaderRoundTripUs())*time.Microsecond)
	}
	return least, nil
}

// cheapest returns the index of the least cost, and whether that saves enough for a move.
func cheapest(own time.Duration, others []time.Duration) (int, bool) {
	if len(others) == 0 {
		return 0, false
	}
	least := slices.Min(others)
	return slices.Index(others, least), own-least >= max(gainMin, own/4)
}
