// When a client moves to another cluster. "Cluster IDs" in docs/internals/holder-protocol.md has the rule.

package tenure

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	// roundInterval separates two rounds of probes while endpoints lead to another cluster.
	roundInterval = time.Second
	// After strandedAfter, loops end if every endpoint leads to a cluster that the client does not follow.
	strandedAfter = time.Minute
	// inquiryDelay precedes the probe that asks a new cluster which ones it replaces. Short programs need none.
	inquiryDelay    = 250 * time.Millisecond
	inquiryInterval = 10 * time.Second
)

// inquire learns which clusters the pinned one replaces.
func (c *Client) inquire(pinned *cluster) {
	for pause := inquiryDelay; sleep(c.serving, pause) && pinned.left() == nil; pause = inquiryInterval {
		if _, err := c.probe(c.serving, c.pool.route().member); err == nil || status.Code(err) == codes.Unimplemented {
			return
		}
	}
}

// resolveMismatch judges a member's cluster, and skips the member unless the client has followed it. It returns
// the fault of the attempt.
func (c *Client) resolveMismatch(pinned *cluster, route *route, other *mismatch) error {
	route.isSuspect.Store(true)
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()

	if other.executed {
		pinned.ignorers[route.member] = other
	}
	c.judge(pinned, other)
	if pinned != c.pin.current {
		return &fault{pinned.change.Error(), other.executed}
	}

	c.pool.leave(route, route.since.elapsed() >= redialInterval)
	sequel := "which this client follows once all its endpoints have led there for one TTL"
	if objection := c.pin.objection(other.id, false); objection != "" {
		sequel = objection + "; check the endpoints"
	}
	text := fmt.Sprintf("%s: expected cluster %x, but found cluster %x, %s", route.address, pinned.id, other.id, sequel)
	if c.pin.skipped != other.id {
		c.pin.skipped = other.id
		c.log(slog.LevelWarn, "endpoint skipped", "error", text)
	}
	return &unusable{&fault{text, other.executed}, route.member, ErrClusterChanged}
}

// consider judges the cluster that has refused a call or a probe.
func (c *Client) consider(pinned *cluster, other *mismatch) {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	c.judge(pinned, other)
}

// judge is like consider. The pin's lock must be held.
func (c *Client) judge(pinned *cluster, other *mismatch) {
	if other.isSuccessor {
		c.follow(pinned, other.id, true)
	}
	if pinned == c.pin.current && !c.pin.isWatching {
		c.pin.isWatching = true
		go c.watchClusters(pinned, []uint64{other.id})
	}
}

// objection returns why the client must never move to a cluster, as a relative clause. The lock must be held.
func (p *pin) objection(id uint64, isSuccessor bool) string {
	switch {
	case p.replaced[id]:
		return "which was replaced"
	case p.bystanders[id] && !isSuccessor:
		return "which has served beside it"
	}
	return ""
}

// stopTime returns the time within which the cluster's holders stop without it. The pin's lock must be held.
func (k *cluster) stopTime() time.Duration { return cmp.Or(k.ttl, ttlDefault) }

// follow pins another cluster, unless the client must not. The pin's lock must be held.
func (c *Client) follow(pinned *cluster, id uint64, isSuccessor bool) {
	if pinned != c.pin.current || id == 0 || c.pin.objection(id, isSuccessor) != "" {
		return
	}

	pinned.change = fmt.Errorf("%w from %x to %x", ErrClusterChanged, pinned.id, id)
	pinned.endLife(&LostError{pinned.change.Error()})
	c.pin.set(id)
	if isSuccessor {
		c.pin.replaced[pinned.id] = true
	} else {
		c.pin.current.refilledAt = fromNow(pinned.stopTime())
	}
	c.log(slog.LevelWarn, "sessions and watches have ended", "error", pinned.change, "recovered", isSuccessor)
}

// watchClusters makes rounds of probes until the client has moved, or no other cluster is left to judge.
func (c *Client) watchClusters(pinned *cluster, refusers []uint64) {
	var previous []uint64
	var responses uint64
	since := now()

	for goesOn := true; goesOn && pinned.left() == nil; refusers = nil {
		began := now()
		var elsewhere []uint64
		elsewhere, goesOn = c.findClusters(pinned, refusers)

		c.pin.lock.Lock()
		if !slices.Equal(elsewhere, previous) || pinned.responses != responses {
			previous, responses, since, pinned.stranded = elsewhere, pinned.responses, now(), nil
		}
		if len(elsewhere) > 0 {
			c.conclude(pinned, elsewhere, time.Duration(began-since))
		}
		c.pin.lock.Unlock()
		goesOn = sleep(c.serving, roundInterval) && goesOn
	}

	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	c.pin.isWatching = false
}

// findClusters probes all addresses. It returns the other clusters if all endpoints lead to those, and whether
// any needs further rounds.
func (c *Client) findClusters(pinned *cluster, refusers []uint64) (elsewhere []uint64, goesOn bool) {
	var lock sync.Mutex
	var refusing []*member
	var others []uint64
	var hasOwn, serves bool

	var probes sync.WaitGroup
	for _, target := range c.pool.others(nil) {
		probes.Go(func() {
			out, err := c.probe(c.serving, target)
			other, isForeign := errorOf(err).(*mismatch)
			if isForeign {
				c.pool.disconnectUnlessCurrent(target)
				c.consider(pinned, other)
			} else if status.Code(err) == codes.Unimplemented {
				// Only a call shows the cluster of etcd.
				c.pin.lock.Lock()
				other, isForeign = pinned.ignorers[target]
				c.pin.lock.Unlock()
			}

			lock.Lock()
			defer lock.Unlock()
			hasOwn, serves = hasOwn || err == nil, serves || err == nil && out.GetReady()
			if isForeign {
				refusing, others = append(refusing, target), append(others, other.id)
			}
		})
	}
	probes.Wait()

	// After a move, the probes have named the new cluster.
	if serves && pinned.left() == nil {
		c.pin.recordBystanders(slices.Concat(others, refusers)...)
		return nil, false
	}
	if hasOwn || !c.pool.hasOnly(refusing) {
		return nil, len(others) > 0
	}
	slices.Sort(others)
	return slices.Compact(others), true
}

// conclude acts on endpoints that have led only to other clusters for some time. The pin's lock must be held.
func (c *Client) conclude(pinned *cluster, others []uint64, lasted time.Duration) {
	objection := c.pin.objection(others[0], false)
	if len(others) > 1 {
		objection = "which differ"
	}

	if objection == "" && lasted >= pinned.stopTime() {
		c.follow(pinned, others[0], false)
	} else if objection != "" && lasted >= strandedAfter {
		pinned.stranded = fmt.Errorf("%w: %w: expected cluster %x, but for a minute all endpoints have led to %x, %s; "+
			"check the endpoints, and restart the application", ErrUnavailable, ErrClusterChanged, pinned.id, others, objection)
	}
}
