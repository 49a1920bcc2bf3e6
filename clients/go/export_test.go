package tenure

import (
	"context"
	"net"
	"net/http"
	"net/url"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// AbandonedMax is the number of abandoned acquisitions at which new ones wait.
const AbandonedMax = abandonedMax

// TurnsMax is the number of requests of one line that may be at the server.
const TurnsMax = turnsMax

// WithoutTurn returns the number of requests that wait in this process.
func WithoutTurn(s *Session) (count int) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for _, line := range s.lines {
		if line.behind != nil {
			count += line.behind.Len()
		}
	}
	return count
}

// IdleInterval lets tests detect silent streams sooner.
func IdleInterval(interval time.Duration) Option {
	return func(s *settings) { s.idleInterval = interval }
}

// Resolving replaces the system's resolver, and ignores proxies in the environment.
func Resolving(resolver *net.Resolver) Option {
	return func(s *settings) { s.network = network{resolver, http.ProxyURL(nil)} }
}

// ResolvesItself reports whether a client with this proxy, which may be nil, looks up an endpoint.
func ResolvesItself(endpoint string, proxy *url.URL) bool {
	_, target, _ := parseEndpoint(endpoint)
	host, _ := network{proxy: http.ProxyURL(proxy)}.nameIn(target)
	return host != ""
}

// Renew sends one renewal ahead of its time.
var Renew = (*Session).beat

// MultiplexedHint returns the hint of a failed call of the multiplexer.
func MultiplexedHint(response *wire.MultiplexedResponse) (retry string, mayBeDone bool) {
	hint := hintOf(decodeResult(response, nil))
	return hint.retry, hint.mayBeDone
}

// Redial replaces the connections to the current member.
func Redial(c *Client) { c.pool.leave(c.pool.route(), true) }

// SendWaiting makes one attempt of a request that may wait at the server.
func SendWaiting(ctx context.Context, c *Client, in *wire.AcquireLockRequest) error {
	request := call{method: acquireMethod, in: in, out: &wire.AcquireLockResponse{}, cluster: c.pin.get()}
	return c.attempt(ctx, request, lasting, forever, request.invoke)
}

// PatienceAfter returns the patience of a client whose calls took so long.
func PatienceAfter(calls []time.Duration) time.Duration {
	var p pace
	for _, took := range calls {
		p.record(took)
	}
	return p.patience()
}

// Cheapest and NoCost expose the decision of a survey.
var Cheapest, NoCost = cheapest, noCost

// PinnedID returns the ID of the cluster that a client uses.
func PinnedID(c *Client) string { return c.pin.get().demand() }

// TimeForRetry exposes the decision to start another attempt.
var TimeForRetry = timeForRetry

// MakeComparisonDue lets the next request for a grant probe the other addresses again.
func MakeComparisonDue(c *Client) {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	c.pin.current.nextComparison = 0
}

// IsUnrelated reports whether a client will never adopt a cluster.
func IsUnrelated(c *Client, id uint64) bool {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	return c.pin.objection(id, false) != ""
}

// HasSuspect reports whether the next request for a grant checks an address first.
func HasSuspect(c *Client) bool { return len(c.pool.suspects()) > 0 }
