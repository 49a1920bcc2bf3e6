// The two measurements behind the choice of a member: the usual duration of calls, and probes.
// docs/internals/holder-protocol.md has the rule, and clients/conformance/members.json its vectors.

package tenure

import (
	"context"
	"sync/atomic"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const (
	probeMethod  = "/tenure.v1.Members/Probe"
	probeTimeout = 2 * time.Second
	patienceMin  = 250 * time.Millisecond
)

// pace is the usual duration of a call that does not wait for a grant.
type pace struct{ usual atomic.Int64 }

// record follows a slower call at once, and a faster one by an eighth of the difference.
func (p *pace) record(took time.Duration) {
	for {
		usual := p.usual.Load()
		if p.usual.CompareAndSwap(usual, max(int64(took), usual-(usual-int64(took))/8)) {
			return
		}
	}
}

// patience returns how long a member may be silent before it is probed.
func (p *pace) patience() time.Duration { return p.timeout(patienceMin, forever) }

// timeout returns how long to wait for a response. A limit below the link's round trip would replace
// working connections again and again, and renewals would have to wait for the handshakes.
func (p *pace) timeout(least, most time.Duration) time.Duration {
	return min(max(least, 2*time.Duration(p.usual.Load())), most)
}

// probe calls a member without a login. It returns errSilent or gRPC's error, and reports no outage.
func (c *Client) probe(ctx context.Context, m *member) (*wire.ProbeResponse, error) {
	out, err := c.probeFor(ctx, m, c.pin.get().demand())
	if _, isForeign := errorOf(err).(*mismatch); isForeign {
		m.isSuspect.Store(true)
	}

	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	for _, id := range out.GetReplaces() {
		c.pin.replaced[id] = true
	}
	return out, err
}

// probeFor is like probe, for any cluster ID.
func (c *Client) probeFor(ctx context.Context, m *member, clusterID string) (*wire.ProbeResponse, error) {
	connection, err := c.pool.borrow(m, probeMethod, urgent)
	if err != nil {
		return nil, err
	}
	defer c.pool.giveBack(connection, urgent)

	ctx, entry := c.pool.watchdog.watch(ctx, interrupts{}, probeTimeout, errSilent)
	defer c.pool.watchdog.release(entry)

	out := &wire.ProbeResponse{}
	err = link{connection: connection, clusterID: clusterID}.invoke(ctx, probeMethod, &wire.ProbeRequest{}, out)
	if err != nil && context.Cause(ctx) == errSilent {
		c.pool.disconnectUnlessCurrent(m)
		return nil, errSilent
	}
	return out, err
}
