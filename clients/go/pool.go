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
var holderMethods = []string{acquireMethod, "/tenure.v1.Elections/Stand", "/tenure.v1.Sessions/Open", "/tenure.v1.Sessions/Follow"}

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
	// roundTrip is the duration of the last successful call that did not wait at the server.
	roundTrip atomic.Int64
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

type connection struct {
	*grpc.ClientConn
	multiplexer *multiplexer
	// users counts the requests in flight by their kind.
	users [trafficKinds]int
	// retired makes the last user close the connection.
	retired bool
}

// admits reports whether the connection has room for a request.
func (c *connection) admits(method string, kind traffic, isFirst bool) bool {
	others := c.users[ordinary] + c.users[lasting]
	switch {
	case !isFirst:
		return kind != lasting || c.users[lasting] < requestsMax
	case kind == urgent:
		return true
	case method == acquireMethod && c.multiplexer.isOpen():
		return others < requestsMax+besideUrgentMax
	}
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
	// unansweredSince is the uptime at which the first call since the last response was sent that its
	// caller gave up on, or 0.
	unansweredSince atomic.Int64
	// hasRenewed is set by the first response to a renewal. The pool's lock guards it.
	hasRenewed bool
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

// hasOnly reports whether all members but spare ones are among these.
func (p *pool) hasOnly(these []*member) bool {
	p.lock.Lock()
	defer p.lock.Unlock()
	return !slices.ContainsFunc(p.members(), func(m *member) bool { return !m.isSpare && !slices.Contains(these, m) })
}

func (p *pool) routeTo(member *member) {
	active, end := context.WithCancelCause(context.Background())
	p.current = &route{
		member: member, since: member.dialed, active: active, end: end,
		login: make(chan struct{}, 1), urgentLogin: make(chan struct{}, 1),
	}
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

// patience returns how long to wait for a response. A limit below the link's round trip would replace
// working connections again and again, and renewals would have to wait for the handshakes.
func (p *pool) patience(least, most time.Duration) time.Duration {
	return min(max(least, 2*time.Duration(p.roundTrip.Load())), most)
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
	if members := p.members(); redial || len(members) > 1 {
		p.routeTo(members[(slices.Index(members, from.member)+1)%len(members)])
		from.end(errMoved)
		p.watchdog.wake()
	}
}

// renewedOver records a response to a renewal. If the client has given that connection up for one that
// has answered none yet, it goes back: the member was only slow, and the next one may be frozen. The
// connection must still be borrowed.
func (p *pool) renewedOver(used *route, answered *connection) {
	p.lock.Lock()
	defer p.lock.Unlock()

	used.hasRenewed = true
	unproven := p.current
	if !answered.retired || unproven.hasRenewed || !slices.Contains(p.members(), used.member) {
		return
	}

	p.retire(used.member)
	answered.retired, used.connections = false, []*connection{answered}
	p.routeTo(used.member)
	p.current.hasRenewed = true
	unproven.end(errMoved)
	p.watchdog.wake()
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

func (p *pool) close() {
	p.lock.Lock()
	open := p.open
	p.open = nil
	p.lock.Unlock()

	for connection := range open {
		_ = connection.Close()
	}
}
