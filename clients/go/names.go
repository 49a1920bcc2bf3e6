// Host names with several addresses, such as a headless Kubernetes service.
//
// The listed member dials the name, as any program would. Each time it does, the name's other addresses
// become members too. All of them keep the name as gRPC's target, and so for TLS and as the authority.

package tenure

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
)

const (
	// lookupTimeout limits a lookup, which may outlast the connection attempt that started it.
	lookupTimeout = 30 * time.Second
	// refreshWait is how long a new connection waits for a lookup if there are earlier addresses.
	refreshWait = 100 * time.Millisecond
	// fallbackDelay is the head start of an address over the next one, as in net.Dialer.
	fallbackDelay = 300 * time.Millisecond
)

// openingMethods create something that the client must renew, if necessary at another member.
var openingMethods = []string{"/tenure.v1.Sessions/Open", "/etcdserverpb.Lease/LeaseGrant", "/tenure.v1.Registry/Register"}

// network is how a client reaches host names. Only tests replace its parts.
type network struct {
	resolver *net.Resolver
	proxy    func(*http.Request) (*url.URL, error)
}

// nameIn returns the host and port of a target whose host the client resolves itself. It returns "" for
// sockets, IP addresses, and names that gRPC passes to a proxy.
func (n network) nameIn(target string) (host, port string) {
	hostPort, isTCP := strings.CutPrefix(target, "passthrough:///")
	host, port, err := net.SplitHostPort(hostPort)
	if _, notAnAddress := netip.ParseAddr(host); !isTCP || err != nil || notAnAddress == nil {
		return "", ""
	}

	proxy, err := n.proxy(&http.Request{URL: &url.URL{Scheme: "https", Host: hostPort}})
	if proxy != nil || err != nil {
		return "", ""
	}
	return host, port
}

// dialOptions returns the options for a member's connections. A dialer of the application overrides the
// one that is added here, and gets the name unresolved.
func (p *pool) dialOptions(m *member) []grpc.DialOption {
	host, port := p.network.nameIn(m.target)
	if host == "" {
		return slices.Clip(m.options)
	}

	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		if m.ip.IsValid() {
			return new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(m.ip.String(), port))
		}
		return p.dialName(ctx, m, host, port)
	}
	return append([]grpc.DialOption{grpc.WithContextDialer(dial)}, m.options...)
}

// dialName connects a listed member, and updates the members for the other addresses of its name.
func (p *pool) dialName(ctx context.Context, listed *member, host, port string) (net.Conn, error) {
	ips, err := p.network.lookUp(ctx, listed, host)
	if err != nil {
		return nil, err
	}

	// The other addresses are needed most if the first one hangs.
	p.setOthers(listed, ips, ips[0])
	connection, err := dialAny(ctx, ips, port)
	if err != nil {
		return nil, err
	}

	if peer, isTCP := connection.RemoteAddr().(*net.TCPAddr); isTCP {
		p.setOthers(listed, ips, peer.AddrPort().Addr().Unmap())
	}
	return connection, nil
}

// resolveAhead looks up, in the background, the names that have no addresses yet. DNS may be down by the
// time that a failover needs them.
func (p *pool) resolveAhead(current *member) {
	for _, listed := range p.listed {
		if host, _ := p.network.nameIn(listed.target); host != "" && listed != current && listed.resolved.Load() == nil {
			go func() { _, _ = p.network.lookUp(context.Background(), listed, host) }()
		}
	}
}

// lookUp resolves a member's name. If that fails or takes long, it returns the last known addresses.
func (n network) lookUp(ctx context.Context, listed *member, host string) ([]netip.Addr, error) {
	var impatient <-chan time.Time
	if listed.resolved.Load() != nil {
		impatient = time.After(refreshWait)
	}

	// The resolver merges concurrent lookups of one name.
	result := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
		defer cancel()
		ips, err := n.resolver.LookupNetIP(ctx, "ip", host)
		for index, ip := range ips {
			ips[index] = ip.Unmap()
		}
		if err == nil {
			listed.resolved.Store(&ips)
		}
		result <- err
	}()

	var err error
	select {
	case err = <-result:
	case <-impatient:
	case <-ctx.Done():
		err = &net.DNSError{Name: host, Err: "no response in time", IsTimeout: true}
	}
	if ips := listed.resolved.Load(); ips != nil {
		return *ips, nil
	}
	return nil, err
}

// dialAny returns a connection to the first address that accepts one, or else the first error.
func dialAny(ctx context.Context, ips []netip.Addr, port string) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	connections, failures := make(chan net.Conn), make(chan error, len(ips))
	dial := func(ip netip.Addr) {
		connection, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(ip.String(), port))
		if err != nil {
			failures <- err
			return
		}
		select {
		case connections <- connection:
		case <-ctx.Done():
			_ = connection.Close()
			failures <- ctx.Err()
		}
	}

	var first error
	for left := len(ips); left > 0; {
		if len(ips) > 0 {
			go dial(ips[0])
			ips = ips[1:]
		}
		select {
		case connection := <-connections:
			return connection, nil
		case err := <-failures:
			first = cmp.Or(first, err)
			left--
		case <-time.After(fallbackDelay):
		}
	}
	return nil, first
}

// setOthers gives each address of a name a member, except the one that the listed member uses itself.
// The member that gets the requests is never removed, so a change in DNS interrupts nothing.
func (p *pool) setOthers(listed *member, ips []netip.Addr, own netip.Addr) {
	p.lock.Lock()
	defer p.lock.Unlock()
	if p.open == nil {
		return
	}

	listed.others = slices.DeleteFunc(listed.others, func(other *member) bool {
		if other == p.current.member || other.ip != own && slices.Contains(ips, other.ip) {
			return false
		}
		p.retire(other)
		return true
	})

	for _, ip := range ips {
		if ip != own && !slices.ContainsFunc(listed.others, func(other *member) bool { return other.ip == ip }) {
			listed.others = append(listed.others, &member{
				address: listed.address + " (" + ip.String() + ")", target: listed.target,
				options: listed.options, multiplexes: listed.multiplexes, isDirect: listed.isDirect, ip: ip, dialed: now(),
			})
		}
	}

	var preferred, spare []*member
	for _, other := range listed.others {
		if other.isSpare = other.ip.Is4() != own.Is4(); other.isSpare {
			spare = append(spare, other)
		} else {
			preferred = append(preferred, other)
		}
	}
	listed.others = append(preferred, spare...)
}
