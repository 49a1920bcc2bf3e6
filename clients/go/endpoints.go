// Addresses of members and their transport security.

package tenure

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	grpcbackoff "google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// reconnect replaces gRPC's default, whose pauses grow to two minutes and would outlast a session.
var reconnect = grpc.ConnectParams{
	Backoff:           grpcbackoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 400 * time.Millisecond},
	MinConnectTimeout: 5 * time.Second,
}

// Flow-control windows, in bytes. They are static because gRPC adapts its own by a ping after nearly
// every small response, which doubles the packets of a lock.
const (
	streamWindow     = 4 << 20
	connectionWindow = 16 << 20
)

// idleTimeout closes a connection without requests before a NAT gateway or load balancer drops it
// silently, which some do after four minutes.
const idleTimeout = 3 * time.Minute

// isDirect reports whether calls are multiplexed, and no code of the application can observe them.
func (s *settings) isDirect() bool { return !s.unaryCalls && len(s.dialing) == 0 }

// members parses a list of endpoints.
func (s *settings) members(endpoints string) ([]*member, error) {
	configured := s.tls != nil || s.files != tlsFiles{}
	secure, err := s.credentials()
	if err != nil {
		return nil, err
	}

	hasHTTPS := strings.Contains(strings.ToLower(endpoints), "https://")
	var members []*member
	for _, address := range splitEndpoints(endpoints) {
		// Do not repeat a password in the error.
		if at := strings.LastIndex(address, "@"); at >= 0 && !strings.HasPrefix(address, "unix:") {
			return nil, fmt.Errorf("invalid endpoint for %q: pass the user and password separately", address[at+1:])
		}

		scheme, target, err := parseEndpoint(address)
		if err != nil {
			return nil, fmt.Errorf("invalid endpoint %q: %w", address, err)
		}
		if configured && scheme == "http" {
			return nil, fmt.Errorf("endpoint %q is clear text, but TLS is configured; use https:// or remove the TLS settings", address)
		}

		transport := insecure.NewCredentials()
		if scheme == "https" || configured && scheme != "unix" || hasHTTPS && scheme == "" {
			transport = secure
		}
		options := []grpc.DialOption{
			grpc.WithTransportCredentials(transport), grpc.WithConnectParams(reconnect), grpc.WithIdleTimeout(idleTimeout),
			grpc.WithStaticStreamWindowSize(streamWindow), grpc.WithStaticConnWindowSize(connectionWindow),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
		}
		members = append(members, &member{
			address: address, target: target, options: append(options, s.dialing...),
			multiplexes: !s.unaryCalls, isDirect: s.isDirect(),
		})
	}

	if len(members) == 0 {
		return nil, fmt.Errorf("no endpoint in %q; expected HOST:PORT, separated by commas", endpoints)
	}
	return members, nil
}

// splitEndpoints splits at commas and white space, but the path of a socket may contain spaces.
func splitEndpoints(endpoints string) (addresses []string) {
	for part := range strings.SplitSeq(endpoints, ",") {
		if part = strings.TrimSpace(part); strings.HasPrefix(part, "unix:") {
			addresses = append(addresses, part)
		} else {
			addresses = append(addresses, strings.Fields(part)...)
		}
	}
	return addresses
}

// parseEndpoint returns the scheme, which may be empty, and the target for gRPC.
func parseEndpoint(address string) (scheme, target string, err error) {
	if strings.HasPrefix(address, "unix:") {
		return "unix", address, nil
	}
	if before, after, found := strings.Cut(address, "://"); found {
		scheme, address = strings.ToLower(before), after
		if scheme != "http" && scheme != "https" {
			return "", "", errors.New("the scheme must be http, https or unix")
		}
	}

	address = strings.TrimRight(address, "/")
	if address == "" || strings.Contains(address, "/") {
		return "", "", errors.New("expected HOST or HOST:PORT")
	}
	host := strings.Trim(address, "[]")
	if _, err := netip.ParseAddr(host); err == nil || !strings.Contains(address, ":") {
		address = net.JoinHostPort(host, "2379")
	}

	_, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = net.LookupPort("tcp", port)
	}
	return scheme, "passthrough:///" + address, err
}

func (s *settings) credentials() (credentials.TransportCredentials, error) {
	if s.tls != nil {
		return credentials.NewTLS(s.tls), nil
	}

	config, err := s.files.load()
	if err != nil {
		return nil, err
	}
	reloading := &reloadingTLS{TransportCredentials: credentials.NewTLS(config), files: s.files}
	reloading.config.Store(config)
	return reloading, nil
}

// tlsFiles has the paths of PEM files.
type tlsFiles struct {
	ca, cert, key string
	// explicit demands TLS even if all paths are empty.
	explicit bool
}

func (f tlsFiles) load() (*tls.Config, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if f.ca != "" {
		text, err := readPEM(f.ca)
		if err != nil {
			return nil, fmt.Errorf("cannot read the CA: %w", err)
		}
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(text) {
			return nil, fmt.Errorf("%s has no certificate", f.ca)
		}
	}

	if (f.cert == "") != (f.key == "") {
		return nil, errors.New("a client certificate (TENURE_CERT) and its key (TENURE_KEY) must be given together")
	}
	if f.cert != "" {
		cert, certErr := readPEM(f.cert)
		key, keyErr := readPEM(f.key)
		if err := errors.Join(certErr, keyErr); err != nil {
			return nil, fmt.Errorf("cannot read the client certificate: %w", err)
		}
		pair, err := tls.X509KeyPair(cert, key)
		if err != nil {
			return nil, fmt.Errorf("cannot load %s with %s: %w", f.cert, f.key, err)
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

// readPEM reads a file without the byte order mark that some editors add.
func readPEM(path string) ([]byte, error) {
	text, err := os.ReadFile(path)
	// Files that were joined can have a byte-order mark or lack a newline between their sections.
	text = bytes.ReplaceAll(text, []byte("\ufeff"), nil)
	return bytes.ReplaceAll(text, []byte("----------BEGIN"), []byte("-----\n-----BEGIN")), err
}

// reloadingTLS reads its files again for each handshake.
type reloadingTLS struct {
	credentials.TransportCredentials
	files  tlsFiles
	config atomic.Pointer[tls.Config]
}

func (r *reloadingTLS) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	// During a renewal, the certificate and the key may not match. The last valid ones stay in use.
	if config, err := r.files.load(); err == nil {
		r.config.Store(config)
	}
	return credentials.NewTLS(r.config.Load()).ClientHandshake(ctx, authority, raw)
}

func (r *reloadingTLS) Clone() credentials.TransportCredentials { return r }
