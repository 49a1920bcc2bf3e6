// Connections, and the choice of the member that gets all requests.

package tenure

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

const (
	// requestsMax limits the streams and waiting calls of a connection. By default HAProxy allows 100
	// concurrent requests per connection and nginx 128.
	requestsMax = 64
	// besideUrgentMax limits the other HTTP/2 streams on the connection of urgent requests.
	besideUrgentMax = 4
)

const acquireMethod = "/tenure.v1.Locks/Acquire"

// holderMethods have small messages. They may share the connection of urgent requests, so that a client
// that only holds grants needs no other.
var holderMethods = []string{
	acquireMethod, memberListMethod, "/tenure.v1.Elections/Stand", "/tenure.v1.Sessions/Open", "/tenure.v1.Sessions/Follow",
}

// traffic is the kind of a request, which selects its connection.
type traffic int

const (
	ordinary traffic = iota
	// urgent requests are renewals and releases. The first connection always has room for them.
	urgent
	// lasting requests are streams and calls that wait at the server.
	lasting
	trafficKinds
)

var errMoved = &fault{"the client switched to another connection", true}

type pool struct {
	// listed has a member for each endpoint that the application gave. It never changes.
	listed  []*member
	network network
	pace    pace
	// lastFault is the latest fault of any call.
	lastFault atomic.Pointer[fault]
	watchdog  watchdog

	lock    sync.Mutex
	current *route
	// open includes retired connections that are still in use. It is nil once the pool is closed.
	open map[*connection]bool
}

type member struct {
	address     string
	target      string
	options     []grpc.DialOption
	multiplexes bool
	isDirect    bool
	// ip is set if the member stands for one address of a listed name.
	ip netip.Addr
	// resolved has the addresses of a listed name from its last successful lookup.
	resolved atomic.Pointer[[]netip.Addr]
	// failed is when the client last left the member after a failure or silence, and fellSilent after silence.
	failed, fellSilent occurrence
	// isSuspect is set if the member has refused the pinned ID, and has not been found harmless since.
	isSuspect atomic.Bool

	// The pool's lock guards the remaining fields.
	connections []*connection
	// dialed is when the connections were last replaced.
	dialed moment
	// others has the members for the other addresses of a listed name.
	others []*member
	// isSpare marks an address of another IP version than the listed member uses. It is probably the
	// same machine, and often does not listen.
	isSpare bool
}

// occurrence is the last time that something happened.
type occurrence struct{ uptime atomic.Int64 }

func (o *occurrence) record() { o.uptime.Store(int64(uptime())) }

func (o *occurrence) within(span time.Duration) bool {
	at := time.Duration(o.uptime.Load())
	return at != 0 && uptime()-at < span
}

type connection struct {
	*grpc.ClientConn
	multiplexer *multiplexer
	// users counts the requests in flight by their kind.
	users [trafficKinds]int
	// retired makes the last user close the connection.
	retired bool
}

// admits reports whether the connection has room for a request. A member's first connection is kept
// clear for urgent requests, and the others take the rest.
func (c *connection) admits(method string, kind traffic, isFirst bool) bool {
	others := c.users[ordinary] + c.users[lasting]
	switch {
	case !isFirst:
		// Only lasting requests can use up a proxy's limit of streams for good.
		return kind != lasting || c.users[lasting] < requestsMax
	case kind == urgent:
		// Another connection would cost a handshake, or carry large messages.
		return true
	case method == acquireMethod && c.multiplexer.isOpen():
		// Multiplexed calls share one stream. The limit leaves room in it for renewals and releases.
		return others < requestsMax+besideUrgentMax
	}

	// A few small requests delay no renewal, and save a holder its second connection.
	return others < besideUrgentMax && slices.Contains(holderMethods, method)
}

// route is the period during which one member gets the requests.
type route struct {
	*member
	// since is the member's dialed at the start of the period.
	since moment
	// active ends when the client leaves the member. Streams and waiting calls then move.
	active context.Context
	end    context.CancelCauseFunc
	// Each of these admits one login at a time.
	login, urgentLogin chan struct{}
	// isProven is set once the member has answered a renewal, or the probe that led to it. The pool's lock
	// guards it.
	isProven bool
	silence
	surveys surveys
}

// loginTurn keeps an urgent request from waiting for a login on a congested connection.
func (r *route) loginTurn(kind traffic) chan struct{} {
	if kind == urgent {
		return r.urgentLogin
	}
	return r.login
}

func newPool(listed []*member, network network) (*pool, error) {
	p := &pool{listed: listed, network: network, open: map[*connection]bool{}}
	for _, member := range listed {
		member.dialed = now()
		if err := p.add(member); err != nil {
			p.close()
			return nil, err
		}
	}

	p.routeTo(listed[0])
	return p, nil
}

// members returns all members, in the order in which they are tried. The lock must be held.
func (p *pool) members() (all []*member) {
	for _, member := range p.listed {
		all = append(append(all, member), member.others...)
	}
	return all
}

// othersAfter returns all members but one, starting after it. The lock must be held.
func (p *pool) othersAfter(own *member) []*member {
	all := p.members()
	index := slices.Index(all, own)
	return slices.Concat(all[index+1:], all[:max(index, 0)])
}

// others is like othersAfter, but takes the lock.
func (p *pool) others(own *member) []*member {
	p.lock.Lock()
	defer p.lock.Unlock()
	return p.othersAfter(own)
}

// size returns the number of members.
func (p *pool) size() int {
	p.lock.Lock()
	defer p.lock.Unlock()

	size := len(p.listed)
	for _, member := range p.listed {
		size += len(member.others)
	}
	return size
}

// sizeWithoutSpares returns the number of members that are probably different servers.
func (p *pool) sizeWithoutSpares() int {
	p.lock.Lock()
	defer p.lock.Unlock()
	return len(slices.DeleteFunc(p.members(), func(m *member) bool { return m.isSpare }))
}

// suspects returns the members that may be in another cluster.
func (p *pool) suspects() []*member {
	p.lock.Lock()
	defer p.lock.Unlock()
	return slices.DeleteFunc(p.members(), func(m *member) bool { return !m.isSuspect.Load() })
}

// hasOnly reports whether all members but spare ones are among these.
func (p *pool) hasOnly(these []*member) bool {
	p.lock.Lock()
	defer p.lock.Unlock()
	return !slices.ContainsFunc(p.members(), func(m *member) bool { return !m.isSpare && !slices.Contains(these, m) })
}

// routeTo starts a route, and ends the previous one. The lock must be held.
func (p *pool) routeTo(member *member) {
	if p.current != nil {
		p.current.end(errMoved)
		p.watchdog.wake()
	}

	active, end := context.WithCancelCause(context.Background())
	p.current = &route{
		member: member, since: member.dialed, active: active, end: end,
		login: make(chan struct{}, 1), urgentLogin: make(chan struct{}, 1),
	}
	p.current.responsive, p.current.markSilent = context.WithCancelCause(context.Background())
}

// add creates a connection, which connects when it is first used.
func (p *pool) add(member *member) error {
	options := p.dialOptions(member)
	calls := &multiplexer{isDirect: member.isDirect}
	if member.multiplexes {
		options = append(options, grpc.WithChainUnaryInterceptor(calls.intercept))
	}
	channel, err := grpc.NewClient(member.target, append(options, grpc.WithChainUnaryInterceptor(readHints))...)
	if err != nil {
		return fmt.Errorf("%s: %w", member.address, err)
	}

	added := &connection{ClientConn: channel, multiplexer: calls}
	member.connections = append(member.connections, added)
	p.open[added] = true
	return nil
}

func (p *pool) route() *route {
	p.lock.Lock()
	defer p.lock.Unlock()
	return p.current
}

// borrow returns a connection to a member, which the caller must give back.
func (p *pool) borrow(member *member, method string, kind traffic) (*connection, error) {
	p.lock.Lock()
	defer p.lock.Unlock()
	if p.open == nil {
		return nil, ErrClosed
	}

	var borrowed *connection
	for index := 0; borrowed == nil; index++ {
		if index == len(member.connections) {
			if err := p.add(member); err != nil {
				return nil, err
			}
		}
		if member.connections[index].admits(method, kind, index == 0) {
			borrowed = member.connections[index]
		}
	}

	borrowed.users[kind]++
	return borrowed, nil
}

func (p *pool) giveBack(borrowed *connection, kind traffic) {
	p.lock.Lock()
	defer p.lock.Unlock()
	borrowed.users[kind]--
	p.closeIfUnused(borrowed)
}

// leave switches to the next member, unless another caller has done so. With redial, the member's
// connections are replaced: they may be dead, or lead through a load balancer to a frozen server.
func (p *pool) leave(from *route, redial bool) {
	p.lock.Lock()
	defer p.lock.Unlock()
	if p.current != from {
		return
	}

	if redial {
		p.retire(from.member)
	}
	from.failed.record()

	// While a hung leader is replaced, the errors of the others must not lead back to it.
	mayRespond := func(m *member) bool { return !m.fellSilent.within(silencePenalty) }
	if others := p.othersAfter(from.member); len(others) > 0 {
		p.routeTo(others[max(slices.IndexFunc(others, mayRespond), 0)])
	} else if redial {
		p.routeTo(from.member)
	}
}

// move switches to a member that has answered a probe. It returns false if the route has ended before.
// The old connections close after their last attempt.
func (p *pool) move(from *route, to *member) bool {
	p.lock.Lock()
	defer p.lock.Unlock()
	if p.current != from {
		return false
	}

	p.retire(from.member)
	p.routeTo(to)
	p.current.isProven = true
	return true
}

// disconnectUnlessCurrent replaces connections that may be dead, and that no call would find to be so.
func (p *pool) disconnectUnlessCurrent(m *member) {
	p.lock.Lock()
	defer p.lock.Unlock()
	if p.current.member != m {
		p.retire(m)
	}
}

// renewedOver records a response to a renewal. If the client has given that connection up for one that
// is not proven yet, it goes back: the member was only slow, and the next one may be frozen. The
// connection must still be borrowed.
func (p *pool) renewedOver(used *route, answered *connection) {
	p.lock.Lock()
	defer p.lock.Unlock()

	used.isProven = true
	if !answered.retired || p.current.isProven || !slices.Contains(p.members(), used.member) {
		return
	}

	p.retire(used.member)
	answered.retired, used.connections = false, []*connection{answered}
	p.routeTo(used.member)
	p.current.isProven = true
}

// avoid switches to the next member that is not one of these.
func (p *pool) avoid(these []*member) {
	for range these {
		if route := p.route(); slices.Contains(these, route.member) {
			p.leave(route, false)
		}
	}
}

// retire closes a member's connections once they are unused. The lock must be held.
func (p *pool) retire(member *member) {
	for _, old := range member.connections {
		old.retired = true
		p.closeIfUnused(old)
	}
	member.connections, member.dialed = nil, now()
}

func (p *pool) closeIfUnused(c *connection) {
	if c.retired && c.users == [trafficKinds]int{} {
		delete(p.open, c)
		// Closing can block on a dead peer.
		go c.Close()
	}
}

func (p *pool) isClosed() bool {
	p.lock.Lock()
	defer p.lock.Unlock()
	return p.open == nil
}

func (p *pool) close() {
	p.lock.Lock()
	open := p.open
	p.open = nil
	p.lock.Unlock()

	for connection := range open {
		_ = connection.Close()
	}
}
