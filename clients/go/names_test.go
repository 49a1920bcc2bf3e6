// Host names with several addresses.

package tenure_test

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	"example.org/tenure.git/clients/go/tenuretest"
)

// zone is a DNS server in this process. It gives every name the same addresses in 127.0.0.0/24.
type zone struct {
	hosts   atomic.Pointer[[]byte]
	queries atomic.Int32
	hangs   atomic.Bool
}

// newZone returns a zone with the last byte of each address.
func newZone(hosts ...byte) *zone {
	z := &zone{}
	z.hosts.Store(&hosts)
	return z
}

func (z *zone) option() tenure.Option {
	return tenure.Resolving(&net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		client, server := net.Pipe()
		if !z.hangs.Load() {
			go z.respond(server)
		}
		return client, nil
	}})
}

// respond answers one query in the format of DNS over TCP.
func (z *zone) respond(connection net.Conn) {
	const headerBytes, typeA = 12, 1
	defer connection.Close()
	z.queries.Add(1)

	var length uint16
	_ = binary.Read(connection, binary.BigEndian, &length)
	query := make([]byte, length)
	if _, err := io.ReadFull(connection, query); err != nil || length == 0 {
		return
	}

	nameEnd := headerBytes
	for query[nameEnd] != 0 {
		nameEnd += int(query[nameEnd]) + 1
	}
	var hosts []byte
	if query[nameEnd+2] == typeA {
		hosts = *z.hosts.Load()
	}

	response := []byte{query[0], query[1], 0x85, 0x80, 0, 1, 0, byte(len(hosts)), 0, 0, 0, 0}
	response = append(response, query[headerBytes:nameEnd+5]...)
	for _, host := range hosts {
		response = append(response, 0xc0, headerBytes, 0, typeA, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, host)
	}
	_, _ = connection.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(response))), response...))
}

// listenTwice returns listeners on one port of 127.0.0.1 and 127.0.0.2, and the endpoint of their name.
func listenTwice(t *testing.T) (first, second net.Listener, endpoint string) {
	first = listen(t)
	t.Cleanup(func() { _ = first.Close() })
	_, port, _ := net.SplitHostPort(first.Addr().String())
	second, err := net.Listen("tcp", "127.0.0.2:"+port)
	if err != nil {
		skip(t, "needs the address 127.0.0.2: "+err.Error())
	}
	return first, second, "cluster.test:" + port
}

func respondWithAuthority(_ any, stream grpc.ServerStream) error {
	authority := metadata.ValueFromIncomingContext(stream.Context(), ":authority")[0]
	return stream.SendMsg(&etcd.RangeResponse{Kvs: []*etcd.KeyValue{{Value: []byte(authority)}}})
}

func failAlways(any, grpc.ServerStream) error { return errCut }

func TestEveryAddressOfANameIsAnEndpoint(t *testing.T) {
	trusted, trust := selfSigned(t, "cluster.test")
	untrusted, _ := selfSigned(t, "cluster.test")
	for state, config := range map[string]*tls.Config{"frozen": nil, "failing": trusted, "untrusted": untrusted} {
		t.Run(state, func(t *testing.T) {
			first, second, endpoint := listenTwice(t)
			if config != nil {
				serveTLS(t, first, config, failAlways)
			}
			serveTLS(t, second, trusted, respondWithAuthority)

			db := connect(t, endpoint, trust, newZone(1, 2).option(), tenure.Timeout(patience))
			equal(t, valueOf(t, db, "k"), endpoint)
		})
	}
}

func TestNameIsResolvedAgainWhileItsAddressesFail(t *testing.T) {
	config, trust := selfSigned(t, "cluster.test")
	first, second, endpoint := listenTwice(t)
	third, err := net.Listen("tcp", "127.0.0.3"+endpoint[len("cluster.test"):])
	must(t, err)
	records := newZone(1, 2)
	serveTLS(t, first, config, failAlways)
	serveTLS(t, second, config, func(any, grpc.ServerStream) error {
		records.hosts.Store(&[]byte{1, 3})
		return errCut
	})
	serveTLS(t, third, config, respondWithAuthority)

	db := connect(t, endpoint, trust, records.option(), tenure.Timeout(patience))
	equal(t, valueOf(t, db, "k"), endpoint)
}

func TestCustomDialerAndProxyGetTheName(t *testing.T) {
	server, records := tenuretest.New(t), newZone(1, 2)
	dialed := make(chan string, 100)
	dialer := grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) {
		dialed <- address
		return net.DialTimeout("tcp", server.Endpoint(), time.Minute)
	})

	put(t, connect(t, "cluster.test", records.option(), tenure.Dialing(dialer)), "k", "v")
	equal(t, next(t, dialed), "cluster.test:2379")
	equal(t, records.queries.Load(), 0)

	equal(t, tenure.ResolvesItself("cluster.test", nil), true)
	equal(t, tenure.ResolvesItself("cluster.test", &url.URL{Host: "proxy.test"}), false)
	for _, endpoint := range []string{"127.0.0.1", "::1", ":2379", "unix:db:1"} {
		equal(t, tenure.ResolvesItself(endpoint, nil), false)
	}
}

func TestFailedOrHangingLookupKeepsTheLastAddresses(t *testing.T) {
	for _, hangs := range []bool{false, true} {
		_, port, _ := net.SplitHostPort(tenuretest.New(t).Endpoint())
		records := newZone(1)
		db := connect(t, "cluster.test:"+port, records.option())
		put(t, db, "k", "1")

		records.hosts.Store(&[]byte{})
		records.hangs.Store(hangs)
		tenure.Redial(db)
		put(t, db, "k", "2")
	}
}

func TestUnservedAddressOfANameIsNoOutage(t *testing.T) {
	_, port, _ := net.SplitHostPort(tenuretest.New(t).Endpoint())
	states := make(chan tenure.State, 10)
	db := connect(t, "cluster.test:"+port, newZone(2, 1).option(), tenure.OnStateChange(func(state tenure.State) { states <- state }))

	put(t, db, "k", "v")
	equal(t, next(t, states), tenure.StateConnected)
}

func TestHolderReachesAnUnusedNameWithoutDNS(t *testing.T) {
	endpoint, records := tenuretest.New(t).Endpoint(), newZone(1)
	_, port, _ := net.SplitHostPort(endpoint)
	db := connect(t, endpoint+",m2.test:"+port, records.option())
	session, err := db.Session(t.Context())
	must(t, err)
	eventually(t, "both IP versions are looked up", func() bool { return records.queries.Load() >= 2 })

	records.hangs.Store(true)
	tenure.Redial(db)
	must(t, tenure.Renew(session))
}
