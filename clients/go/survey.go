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

// survey measures the members, and moves to the cheapest if that is worth it. It returns the time until
// the next survey, which is shorter if a recent change of leader may have hidden the best member.
func (c *Client) survey(route *route) time.Duration {
	own, isUnready := c.cost(route, route.member)
	if isUnready {
		return unreadyInterval
	}
	if own < gainMin || own == noCost {
		return surveyInterval
	}

	others := c.pool.others(route.member)
	costs := make([]time.Duration, len(others))
	missed := make([]bool, len(others))
	var probes sync.WaitGroup
	for index, other := range others {
		if other.failed.within(failurePenalty) {
			costs[index], missed[index] = noCost, true
		} else {
			probes.Go(func() { costs[index], missed[index] = c.cost(route, other) })
		}
	}
	probes.Wait()

	if _, isWorthIt := cheapest(own, costs); isWorthIt {
		// This process may have been busy during the first measurement.
		again, _ := c.cost(route, route.member)
		own = min(own, again)
	}
	if best, isWorthIt := cheapest(own, costs); isWorthIt && c.pool.move(route, others[best]) {
		c.log(slog.LevelDebug, "moved to a faster member", "from", route.address, "to", others[best].address, "saving", own-costs[best])
	}

	if slices.Contains(missed, true) {
		return failurePenalty
	}
	return surveyInterval
}

// cost returns the round trip to the leader through a member, or noCost.
func (c *Client) cost(during *route, m *member) (least time.Duration, isUnready bool) {
	least = noCost
	for count := 0; count < probesPerCost && least >= gainMin; count++ {
		sent := uptime()
		out, err := c.probe(during.active, m)
		if err != nil || !out.GetReady() {
			return noCost, err == nil
		}
		least = min(least, uptime()-sent+time.Duration(out.GetLeaderRoundTripUs())*time.Microsecond)
	}
	return least, false
}

// cheapest returns the index of the least cost, and whether that saves enough for a move.
func cheapest(own time.Duration, others []time.Duration) (int, bool) {
	if len(others) == 0 {
		return 0, false
	}
	least := slices.Min(others)
	return slices.Index(others, least), own-least >= max(gainMin, own/4)
}
