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
