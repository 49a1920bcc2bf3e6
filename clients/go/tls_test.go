// Handshakes that are rejected.

package tenure_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

// selfSigned returns the settings of a server with a certificate for a name or address, and of a client
// that trusts it.
func selfSigned(t *testing.T, host string) (*tls.Config, tenure.Option) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	must(t, err)
	template := &x509.Certificate{NotAfter: time.Now().Add(time.Hour)}
	if address := net.ParseIP(host); address != nil {
		template.IPAddresses = []net.IP{address}
	} else {
		template.DNSNames = []string{host}
	}
	encoded, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	must(t, err)

	certificate, err := x509.ParseCertificate(encoded)
	must(t, err)
	roots := x509.NewCertPool()
	roots.AddCert(certificate)
	server := &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{encoded}, PrivateKey: private}}}
	return server, tenure.TLS(&tls.Config{RootCAs: roots})
}

// serveTLS starts a server that passes every call to a handler, and returns its address.
func serveTLS(t *testing.T, listener net.Listener, config *tls.Config, handle grpc.StreamHandler) string {
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(config)), grpc.UnknownServiceHandler(handle))
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return listener.Addr().String()
}

func listen(t *testing.T) net.Listener {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	return listener
}

func respondEmpty(_ any, stream grpc.ServerStream) error {
	return stream.SendMsg(&etcd.RangeResponse{})
}

func TestRejectedHandshakeFailsAtOnce(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	untrusted, _ := selfSigned(t, "127.0.0.1")
	_, trustsAnother := selfSigned(t, "127.0.0.1")
	misnamed, trustsMisnamed := selfSigned(t, "other.test")

	for _, one := range []struct {
		server *tls.Config
		client tenure.Option
		reason string
	}{{untrusted, trustsAnother, "unknown authority"}, {misnamed, trustsMisnamed, "certificate for 127.0.0.1"}} {
		endpoints := serveTLS(t, listen(t), one.server, respondEmpty) + "," + serveTLS(t, listen(t), one.server, respondEmpty)
		db := connect(t, endpoints, one.client, tenure.Timeout(time.Hour))

		_, writing := db.KV().Put(ctx, "k", "v")
		_, observing := collect(db.Election("e").Observe(ctx))
		locking := db.Lock("job", tenure.Wait(time.Hour)).Do(ctx, nothing)
		leading := db.Election("e").Run(ctx, tenure.Candidate{}, nothing)
		for _, err := range []error{writing, next(t, observing), locking, leading} {
			is(t, err, tenure.ErrTLS)
			is(t, err, tenure.ErrUnavailable)
			mentions(t, err, one.reason)
		}
	}
}

func TestRejectedHandshakeIsNotFinalWhileAnotherEndpointIsLeft(t *testing.T) {
	untrusted, _ := selfSigned(t, "127.0.0.1")
	trusted, trust := selfSigned(t, "127.0.0.1")
	rejected := serveTLS(t, listen(t), untrusted, respondEmpty)

	valueOf(t, connect(t, rejected+","+serveTLS(t, listen(t), trusted, respondEmpty), trust), "k")

	failing := serveTLS(t, listen(t), trusted, func(any, grpc.ServerStream) error { return errCut })
	_, err := connect(t, rejected+","+failing, trust, tenure.Timeout(200*time.Millisecond)).KV().Get(t.Context(), "k")
	equal(t, err != nil && !errors.Is(err, tenure.ErrTLS), true)
}

func TestLoopsOfAConnectedClientOutlastRejectedHandshakes(t *testing.T) {
	untrusted, _ := selfSigned(t, "127.0.0.1")
	trusted, trust := selfSigned(t, "127.0.0.1")
	var isReplaced atomic.Bool
	var rejections atomic.Int32
	config := &tls.Config{GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
		if !isReplaced.Load() {
			return &trusted.Certificates[0], nil
		}
		rejections.Add(1)
		return &untrusted.Certificates[0], nil
	}}
	db := connect(t, serveTLS(t, listen(t), config, func(_ any, stream grpc.ServerStream) error {
		if isReplaced.Load() {
			return errCut
		}
		return respondEmpty(nil, stream)
	}), trust)
	valueOf(t, db, "k")

	// The failing calls make the client connect again.
	isReplaced.Store(true)
	_, watching := collect(db.KV().Watch(t.Context(), "k", 1))
	leading := background(func() error { return db.Election("e").Run(t.Context(), tenure.Candidate{}, nothing) })
	eventually(t, "handshakes are rejected repeatedly", func() bool { return rejections.Load() > 5 })

	equal(t, len(watching)+len(leading), 0)

	for _, result := range waitForBoth(t.Context(), db, time.Hour) {
		is(t, next(t, result), tenure.ErrTLS)
	}
}

func TestRejectedClientCertificateOrClearTextPortFailsAtOnce(t *testing.T) {
	server, clearText := newServer(t), start(t)
	good, other := server.directory+"/good/", server.directory+"/other/"
	for _, out := range []string{good, other} {
		server.cli("secure", "--hosts=m=127.0.0.1", "--out="+out)
	}
	server.run("https", "--client-cert-auth", "--trusted-ca-file="+good+"ca.crt",
		"--cert-file="+good+"m/server.crt", "--key-file="+good+"m/server.key")

	for name, one := range map[string]struct{ endpoint, cert, key string }{
		"missing": {endpoint: server.endpoint}, "clear text": {endpoint: clearText.endpoint},
		"untrusted": {server.endpoint, other + "root.crt", other + "root.key"},
	} {
		t.Run(name, func(t *testing.T) {
			// The server's alert races with the client's first bytes.
			for range 20 {
				db := connect(t, one.endpoint, tenure.TLSFiles(good+"ca.crt", one.cert, one.key))
				_, err := db.KV().Put(t.Context(), "k", "v")
				is(t, err, tenure.ErrTLS)
				is(t, err, tenure.ErrUnavailable)
			}
		})
	}
}

func TestRejectedEndpointIsTriedOncePerCall(t *testing.T) {
	untrusted, _ := selfSigned(t, "127.0.0.1")
	trusted, trust := selfSigned(t, "127.0.0.1")
	var served, attempts atomic.Int32
	recovering := serveTLS(t, listen(t), trusted, func(_ any, stream grpc.ServerStream) error {
		if served.Add(1) < 4 {
			return errCut
		}
		return respondEmpty(nil, stream)
	})
	count := intercept("/Range", func(call exchange) error {
		attempts.Add(1)
		return call.pass()
	})

	valueOf(t, connect(t, serveTLS(t, listen(t), untrusted, respondEmpty)+","+recovering, trust, count), "k")
	equal(t, attempts.Load(), served.Load()+1)
}
