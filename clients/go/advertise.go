package tenure

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// advertiseTimeout limits the name lookups for an instance's default host.
const advertiseTimeout = 3 * time.Second

// advertisedHost returns this machine's address on the route to a member, or else an address of
// hostname. DNS can return a name only as a CNAME, which many clients cannot resolve, so hostname
// itself is the last resort. Loopback addresses never count.
func (c *Client) advertisedHost(ctx context.Context, hostname string) string {
	ctx, cancel := context.WithTimeout(ctx, advertiseTimeout)
	defer cancel()

	for _, member := range c.pool.listed {
		hostPort, isTCP := strings.CutPrefix(member.target, "passthrough:///")
		if !isTCP {
			continue
		}

		// Connecting a UDP socket sends nothing.
		connection, err := new(net.Dialer).DialContext(ctx, "udp", hostPort)
		if err != nil {
			continue
		}
		local, err := netip.ParseAddrPort(connection.LocalAddr().String())
		connection.Close()
		if err == nil && local.Addr().IsGlobalUnicast() {
			return local.Addr().Unmap().String()
		}
	}

	addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip4", hostname)
	if index := slices.IndexFunc(addresses, netip.Addr.IsGlobalUnicast); index >= 0 {
		return addresses[index].Unmap().String()
	}
	return hostname
}

// isLocal reports whether host is an address of this machine, or its name with or without a domain.
// Other names are not resolved, so that an instance's host does not depend on DNS.
func isLocal(host, hostname string) bool {
	if ip := net.ParseIP(strings.Trim(host, "[]")); ip != nil {
		addresses, _ := net.InterfaceAddrs()
		return ip.IsLoopback() || ip.IsUnspecified() || slices.ContainsFunc(addresses, func(address net.Addr) bool {
			own, isIP := address.(*net.IPNet)
			return isIP && own.IP.Equal(ip)
		})
	}

	name := strings.ToLower(strings.TrimRight(host, ".")) + "."
	own := strings.ToLower(hostname) + "."
	return name == "localhost." || strings.HasPrefix(name, own) || strings.HasPrefix(own, name)
}
