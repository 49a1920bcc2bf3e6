// Package tenure has locks, elections, a service registry and keys of a Tenure cluster. Keys, watches
// and leases work with every etcd v3 server.
//
//	db, err := tenure.Open("10.0.0.7:2379,10.0.0.8:2379")
//	err = db.Lock("jobs/nightly").Do(ctx, func(ctx context.Context, held *tenure.Locked) error {
//		return store.Write(ctx, row, held.Token())
//	})
package tenure

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

// Client is a cluster. It may be used by many goroutines.
//
// It leaves a member that hangs, usually after half a second. A write that has reached that member is
// never repeated, and waits for its Timeout. A connection carries up to 64 watches and waiting calls, so a
// proxy and the server's --max-concurrent-streams should allow at least 100 streams.
type Client struct {
	settings
	pool  *pool
	pin   pin
	split split
	// admitting ends when Shutdown or Close is called.
	admitting    context.Context
	endAdmitting context.CancelCauseFunc
	// life ends with the grace period, or once no work runs in it.
	life    context.Context
	endLife context.CancelCauseFunc
	// serving ends after life, once no work runs.
	serving    context.Context
	endServing context.CancelCauseFunc
	// isGraceful is set if Shutdown was called before Close.
	isGraceful atomic.Bool
	// hasPanicked is set if a panic has run the first call of Shutdown or Close.
	hasPanicked atomic.Bool
	// idle is set under the lock by the first of these calls, and is closed once no work runs.
	idle <-chan struct{}
	// closed is closed once they have nothing left to do.
	closed chan struct{}

	running   running
	logs      queue
	callbacks queue
	// wasConnected is set by the first response, and hasLoggedIn once credentials have been accepted.
	wasConnected, hasLoggedIn atomic.Bool

	lock  sync.Mutex
	state State
	// session carries all locks and candidacies. It is replaced after a loss.
	session *Session
	opening *opening
	// owned has the function that ends each lease and registration.
	owned map[context.Context]func(context.Context) error
	// views has the watch of each service that has a resolver, or has had one lately. idleServices has
	// those without one, the longest unused first.
	views        map[string]*view
	idleServices []string
}

type settings struct {
	tls      *tls.Config
	files    tlsFiles
	name     string
	password string
	timeout  time.Duration
	ttl      time.Duration
	dialing  []grpc.DialOption
	network  network
	logger   *slog.Logger
	onState  func(State)
	// unaryCalls turns the multiplexer off.
	unaryCalls bool
	// orderedEndpoints turns surveys off.
	orderedEndpoints bool
	// idleInterval is the time between two checks of a stream that delivers nothing.
	idleInterval time.Duration
}

// Option is a setting of a client.
type Option func(*settings)

// TLS connects to all members with this configuration.
func TLS(config *tls.Config) Option { return func(s *settings) { s.tls = config } }

// TLSFiles connects to all members with TLS. The PEM files are read again for each new connection, so
// renewed certificates need no restart. An empty ca selects the system's CAs; cert and key are
// optional.
func TLSFiles(ca, cert, key string) Option {
	return func(s *settings) { s.files = tlsFiles{ca: ca, cert: cert, key: key, explicit: true} }
}

// User makes all calls as a user of the cluster.
func User(name, password string) Option {
	return func(s *settings) { s.name, s.password = name, password }
}

// Timeout limits each call with all its attempts. The default is 10 seconds.
func Timeout(limit time.Duration) Option {
	return func(s *settings) { s.timeout = min(limit, forever) }
}

// TTL says how long others wait for what this client holds if its process dies. It is rounded up to
// whole seconds. The default is 15 seconds.
func TTL(ttl time.Duration) Option { return func(s *settings) { s.ttl = ttl } }

// Dialing adds options of gRPC to all connections, which makes locks cost a little more CPU time. Unary
// interceptors also see the calls that share a stream. Per-RPC credentials are requested for each call and
// stream, and again after a refusal. A custom dialer, like the proxy in HTTPS_PROXY, gets host names
// unresolved.
func Dialing(options ...grpc.DialOption) Option {
	return func(s *settings) { s.dialing = append(s.dialing, options...) }
}

// UnaryCalls sends each acquisition, release and renewal as a gRPC call of its own instead of over a
// shared stream. This is slower, but lets proxies and stats handlers see the individual calls.
func UnaryCalls() Option { return func(s *settings) { s.unaryCalls = true } }

// OrderedEndpoints keeps the client with the first endpoint until that fails or falls silent. By default,
// it also moves to a member that is clearly faster.
func OrderedEndpoints() Option { return func(s *settings) { s.orderedEndpoints = true } }

// Open returns a client for the members with these addresses, separated by commas. It does not wait
// for a connection. Every address of a host name counts as a member. With any TLS setting, an http://
// endpoint is an error.
//
// What is not given comes from the environment variables of the command line: TENURE_ENDPOINTS,
// TENURE_CACERT, TENURE_CERT, TENURE_KEY, TENURE_USER and TENURE_PASSWORD.
func Open(endpoints string, options ...Option) (*Client, error) {
	s := settings{
		timeout: 10 * time.Second, ttl: 15 * time.Second, idleInterval: 4 * time.Second,
		files:   tlsFiles{ca: os.Getenv("TENURE_CACERT"), cert: os.Getenv("TENURE_CERT")},
		network: network{resolver: net.DefaultResolver, proxy: http.ProxyFromEnvironment},
	}
	if s.files.cert != "" {
		s.files.key = os.Getenv("TENURE_KEY")
	}
	for _, option := range options {
		option(&s)
	}

	if s.timeout <= 0 {
		return nil, fmt.Errorf("the timeout must be positive, got %v", s.timeout)
	}
	if s.name == "" {
		name, password, found := strings.Cut(os.Getenv("TENURE_USER"), ":")
		if !found {
			password = os.Getenv("TENURE_PASSWORD")
		}
		s.name, s.password = name, password
	}

	members, err := s.members(cmp.Or(endpoints, os.Getenv("TENURE_ENDPOINTS"), "127.0.0.1"))
	if err != nil {
		return nil, err
	}
	pool, err := newPool(members, s.network)
	if err != nil {
		return nil, err
	}

	c := &Client{settings: s, pool: pool, closed: make(chan struct{}), owned: map[context.Context]func(context.Context) error{}}
	c.life, c.endLife = context.WithCancelCause(context.Background())
	context.AfterFunc(c.life, pool.watchdog.wake)
	c.admitting, c.endAdmitting = context.WithCancelCause(c.life)
	context.AfterFunc(c.admitting, pool.watchdog.wake)
	c.serving, c.endServing = context.WithCancelCause(context.Background())
	context.AfterFunc(c.serving, pool.watchdog.wake)
	c.pin.replaced, c.pin.bystanders, c.pin.inquire = map[uint64]bool{}, map[uint64]bool{}, c.inquire
	c.pin.set(0)
	c.running.grants = map[mark]*Held{}
	c.views = map[string]*view{}
	return c, nil
}

// opening is a request for a session that concurrent callers share.
type opening struct {
	done    chan struct{}
	session *Session
	err     error
}

// shared returns the session for locks and candidacies. It opens one if there is no live one.
func (c *Client) shared(ctx context.Context) (*Session, error) {
	if c.admission(ctx).Err() != nil {
		return nil, ErrClosed
	}

	c.lock.Lock()
	if session := c.session; session != nil && session.Check() == nil {
		c.lock.Unlock()
		return session, nil
	}
	if c.opening == nil {
		c.opening = &opening{done: make(chan struct{})}
		go c.open(c.opening)
	}
	request := c.opening
	c.lock.Unlock()

	if !await(ctx, request.done, forever) {
		return nil, context.Cause(ctx)
	}
	return request.session, request.err
}

func (c *Client) open(request *opening) {
	defer close(request.done)

	// The loss of the previous session must be announced before its replacement.
	c.lock.Lock()
	previous := c.session
	c.lock.Unlock()
	if previous != nil {
		c.setState(previous, StateLost, previous.Check())
	}
	session, err := c.openSession()

	c.lock.Lock()
	c.opening = nil
	if request.err = cmp.Or(context.Cause(c.admitting), err); request.err == nil {
		c.session, request.session = session, session
	}
	c.lock.Unlock()

	if request.err == nil {
		c.setState(session, StateConnected, nil)
		go session.renew()
	}
}
