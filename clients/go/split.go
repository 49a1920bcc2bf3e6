// Endpoints that lead to two clusters at the same time. The client stays with its own while that serves.

package tenure

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"
)

// While members of the pinned cluster respond but none is ready, probes are repeated for long enough to
// outlast an election.
const (
	servingInterval = 250 * time.Millisecond
	servingTimeout  = 5 * time.Second
)

// servingCheck is a search for a ready member of the pinned cluster, which concurrent calls share.
type servingCheck struct {
	done   chan struct{}
	serves bool
}

// serves reports whether the pinned cluster has a ready member at any address but that of a foreign one.
func (c *Client) serves(pinned *cluster, foreign *member) bool {
	c.pin.lock.Lock()
	if shared := pinned.check; shared != nil {
		c.pin.lock.Unlock()
		<-shared.done
		return shared.serves
	}
	check := &servingCheck{done: make(chan struct{})}
	pinned.check = check
	c.pin.lock.Unlock()

	giveUp := fromNow(servingTimeout)
	isReady, responds := c.probeOthers(pinned, foreign, check)
	for !isReady && responds && giveUp.until() > 0 {
		time.Sleep(servingInterval)
		isReady, responds = c.probeOthers(pinned, foreign, check)
	}

	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	pinned.check, check.serves = nil, isReady
	close(check.done)
	return isReady
}

// probeOthers makes one round of a check. It returns as soon as a member of the pinned cluster is ready.
func (c *Client) probeOthers(pinned *cluster, foreign *member, check *servingCheck) (isReady, responds bool) {
	type result struct{ isReady, responds bool }
	others := c.pool.others(foreign)
	results := make(chan result, len(others))
	for _, other := range others {
		go func() {
			out, err := c.probe(context.Background(), other)
			results <- result{isReady: err == nil && out.GetReady(), responds: err == nil}

			if refusal, isForeign := errorOf(err).(*mismatch); isForeign {
				<-check.done
				if check.serves {
					c.noteSplit(pinned, other, refusal)
				}
			}
		}()
	}

	for range others {
		probed := <-results
		if probed.isReady {
			return true, true
		}
		responds = responds || probed.responds
	}
	return false, responds
}

// lookForSplit probes all other addresses in the background, once for each cluster ID. The pinned cluster
// must just have served a call.
func (c *Client) lookForSplit(pinned *cluster, own *member) {
	if pinned.isCompared.Swap(true) {
		return
	}

	for _, other := range c.pool.others(own) {
		go func() {
			_, err := c.probe(c.life, other)
			c.pool.disconnectUnlessCurrent(other)

			if refusal, isForeign := errorOf(err).(*mismatch); isForeign {
				c.noteSplit(pinned, other, refusal)
			}
		}()
	}
}

// noteSplit warns of a cluster that runs while the pinned one serves, where other processes can get the
// same locks. It excludes that cluster for good, unless it may have been recovered from the pinned one.
func (c *Client) noteSplit(pinned *cluster, foreign *member, other *mismatch) {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	if pinned != c.pin.current {
		return
	}

	if isNew, _ := pinned.compare(other); isNew && other.lacksDescent {
		c.pin.excluded = append(c.pin.excluded, other.id)
	}

	text := fmt.Sprintf("%s is in cluster %x, but this client uses cluster %x; run `tenure doctor` with these endpoints",
		foreign.address, other.id, pinned.id)
	if !slices.Contains(pinned.warnings, text) {
		pinned.warnings = append(pinned.warnings, text)
		c.log(slog.LevelWarn, "the endpoints lead to two clusters, which can grant the same lock", "error", text)
	}
}
