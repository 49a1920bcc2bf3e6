// Endpoints that lead to two clusters at the same time. The client accepts no grant while both serve.
// "Cluster IDs" in docs/internals/holder-protocol.md has the rule.

package tenure

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

const (
	// While members of the pinned cluster respond but none is ready, probes are repeated for long enough to
	// outlast an election.
	servingInterval = 250 * time.Millisecond
	servingTimeout  = 5 * time.Second
	// comparisonInterval is the least time between two rounds of probes for another cluster.
	comparisonInterval = 30 * time.Second
	// comparisonWait limits the wait of the first request for such a round.
	comparisonWait = time.Second

	memberListMethod = "/etcdserverpb.Cluster/MemberList"
	twoClusters      = "TWO_CLUSTERS"
)

// split is a client's search for other clusters at its addresses. The pin's lock guards it.
type split struct {
	// probes has a channel for each probe of the latest round, which is closed at its end.
	probes map[*member]chan struct{}
	// firstWait is created by the first request for a grant, and is closed when that may be sent.
	firstWait chan struct{}
}

// servingCheck is a search for a ready member of the pinned cluster, which concurrent calls share.
type servingCheck struct {
	done  chan struct{}
	ready *member
}

// readyMember returns a ready member of the pinned cluster at any address but that of a foreign one, or nil.
func (c *Client) readyMember(pinned *cluster, foreign *member) *member {
	c.pin.lock.Lock()
	if shared := pinned.check; shared != nil {
		c.pin.lock.Unlock()
		<-shared.done
		return shared.ready
	}
	check := &servingCheck{done: make(chan struct{})}
	pinned.check = check
	c.pin.lock.Unlock()

	giveUp := fromNow(servingTimeout)
	ready, responds := c.probeOthers(foreign)
	for ready == nil && responds && giveUp.until() > 0 {
		time.Sleep(servingInterval)
		ready, responds = c.probeOthers(foreign)
	}

	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	pinned.check, check.ready = nil, ready
	close(check.done)
	return ready
}

// probeOthers makes one round of a check. It returns as soon as a member of the pinned cluster is ready.
func (c *Client) probeOthers(foreign *member) (ready *member, responds bool) {
	type result struct {
		member            *member
		isReady, responds bool
	}
	others := c.pool.others(foreign)
	results := make(chan result, len(others))
	for _, other := range others {
		go func() {
			out, err := c.probe(context.Background(), other)
			results <- result{member: other, isReady: err == nil && out.GetReady(), responds: err == nil}
		}()
	}

	for range others {
		probed := <-results
		if probed.isReady {
			return probed.member, true
		}
		responds = responds || probed.responds
	}
	return nil, responds
}

// lookForSplit probes all other addresses in the background, if a round is due.
func (c *Client) lookForSplit(pinned *cluster) {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	if pinned.nextComparison.until() > 0 {
		return
	}

	pinned.nextComparison = fromNow(comparisonInterval)
	c.split.probes = map[*member]chan struct{}{}
	for _, other := range c.pool.others(c.pool.route().member) {
		ended := make(chan struct{})
		c.split.probes[other] = ended
		go func() {
			_, err := c.probe(c.life, other)
			c.pool.disconnectUnlessCurrent(other)
			close(ended)

			if refusal, isForeign := errorOf(err).(*mismatch); isForeign {
				c.consider(pinned, refusal)
			}
		}()
	}
}

// ruleOutSplit fails if another cluster serves beside the pinned one. It is called before each request for
// a grant, and again before the application gets that.
func (s *Session) ruleOutSplit(ctx context.Context) error {
	c := s.client
	if c.pool.size() == 1 {
		return nil
	}

	c.lookForSplit(s.cluster)
	if waited := c.startFirstWait(); !isClosed(waited) && !s.await(ctx, waited, forever) {
		return s.interrupted(ctx)
	}

	suspects := c.pool.suspects()
	if len(suspects) == 0 {
		return nil
	}

	refusals := make([]error, len(suspects))
	done := make(chan struct{})
	go func() {
		defer close(done)
		var checks sync.WaitGroup
		for index, suspect := range suspects {
			checks.Go(func() { refusals[index] = c.verify(suspect) })
		}
		checks.Wait()
	}()
	if !s.await(ctx, done, forever) {
		return s.interrupted(ctx)
	}
	return cmp.Or(refusals...)
}

// startFirstWait returns the channel split.firstWait, which all requests share.
func (c *Client) startFirstWait() <-chan struct{} {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	if c.split.firstWait == nil {
		c.split.firstWait = make(chan struct{})
		go c.awaitStrangers(c.split.probes, c.split.firstWait)
	}
	return c.split.firstWait
}

// awaitStrangers closes done when the probes have ended, or their addresses may all be members.
func (c *Client) awaitStrangers(probes map[*member]chan struct{}, done chan<- struct{}) {
	defer close(done)
	ctx, cancel := context.WithTimeout(c.life, comparisonWait)
	defer cancel()

	var outstanding []*member
	for other, ended := range probes {
		if !isClosed(ended) {
			outstanding = append(outstanding, other)
		}
	}
	if len(outstanding) == 0 || c.pool.sizeWithoutSpares() == 1 {
		return
	}

	go func() {
		if !c.hasStranger(ctx, outstanding) {
			cancel()
		}
	}()
	for _, other := range outstanding {
		await(ctx, probes[other], forever)
	}
}

// hasStranger reports whether the member list shows that the addresses cannot all be members.
func (c *Client) hasStranger(ctx context.Context, outstanding []*member) bool {
	out := &etcd.MemberListResponse{}
	if c.do(ctx, call{method: memberListMethod, in: &etcd.MemberListRequest{}, out: out}) != nil {
		return false
	}

	advertised := map[string]bool{}
	for _, listed := range out.GetMembers() {
		for _, url := range listed.GetClientURLs() {
			_, target, _ := parseEndpoint(url)
			advertised[target] = true
		}
	}
	isUnlisted := func(m *member) bool { return !advertised[m.target] }
	return c.pool.sizeWithoutSpares() > len(out.GetMembers()) ||
		!isUnlisted(c.pool.route().member) && slices.ContainsFunc(outstanding, isUnlisted)
}

// verify returns an error if a suspect is a ready member of another cluster while the pinned one serves.
// Otherwise the member is no longer a suspect.
func (c *Client) verify(suspect *member) error {
	pinned := c.pin.get()
	_, err := c.probe(c.serving, suspect)

	if other, isForeign := errorOf(err).(*mismatch); isForeign {
		otherID := fmt.Sprintf("%x", other.id)
		if out, _ := c.probeFor(c.serving, suspect, otherID); out.GetReady() {
			if own := c.readyMember(pinned, suspect); own != nil {
				c.pin.recordBystanders(other.id)
				text := fmt.Sprintf("the endpoints lead to two clusters, which can grant the same lock: %s is in cluster %s, "+
					"and %s is in cluster %s; stop one of them, or remove it from the endpoints",
					own.address, pinned.demand(), suspect.address, otherID)
				return &RefusedError{codes.FailedPrecondition, twoClusters, text}
			}
		}
	}

	suspect.isSuspect.Store(false)
	return nil
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}
