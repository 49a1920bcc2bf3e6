// Host names with several addresses, such as a headless Kubernetes service.
//
// The listed member dials the name, as any program would. Each time it does, the name's other addresses
// become members too. All of them keep the name as gRPC's target, and so for TLS and as the authority.

package tenure

import (
	"context"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strings"

	"google.golang.org/grpc"
)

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
	ips, err := p.network.resolver.LookupNetIP(ctx, "ip", host)
	if err != nil {
		return nil, err
	}
	for index, ip := range ips {
		ips[index] = ip.Unmap()
	}

	// The other addresses are needed most if the first one hangs.
	p.setOthers(listed, ips, ips[0])
	dialer := net.Dialer{Resolver: p.network.resolver}
	connection, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(host, port))
	if err != nil {
		return nil, err
	}

	if peer, isTCP := connection.RemoteAddr().(*net.TCPAddr); isTCP {
		p.setOthers(listed, ips, peer.AddrPort().Addr().Unmap())
	}
	return connection, nil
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
				options: listed.options, multiplexes: listed.multiplexes, ip: ip, dialed: now(),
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
