// Replays clients/conformance/retries.json for each kind of request.

package tenure_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

type retrySample struct {
	Code                             codes.Code
	Message, Reason, Retry, Executed string
	Metadata                         map[string]string
	// Status is set for the page of a proxy.
	Status int
}

func (s retrySample) status() *status.Status {
	detailed, _ := status.New(s.Code, s.Message).WithDetails(&errdetails.ErrorInfo{Reason: s.Reason})
	return detailed
}

func retrySamples(t *testing.T) (statuses, pages []retrySample) {
	var samples map[string][]retrySample
	readShared(t, "retries.json", &samples)
	return samples["errors"], samples["proxy_pages"]
}

// scripted is a cluster that fails the first call of one method, and reports how the client goes on.
type scripted struct {
	sample    retrySample
	method    string
	failedAt  atomic.Value
	reactions chan string
}

func (s *scripted) ServeHTTP(writer http.ResponseWriter, request *http.Request) {
	method := path.Base(request.URL.Path)
	fails := method == s.method && s.failedAt.CompareAndSwap(nil, request.Host)
	switch {
	case fails && s.sample.Status != 0:
		http.Error(writer, "a page", s.sample.Status)
		return
	case fails || s.failedAt.Load() == nil || method == "Probe":
	case method == "Authenticate" && method != s.method:
		s.react("login")
	case request.Host == s.failedAt.Load():
		s.react("here")
	default:
		s.react("elsewhere")
	}

	grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if fails {
			stream.SetTrailer(metadata.New(s.sample.Metadata))
			return s.sample.status().Err()
		}
		if method == "LeaseGrant" {
			return stream.SendMsg(&etcd.LeaseGrantResponse{TTL: 600})
		}
		return respondEmpty(nil, stream)
	})).ServeHTTP(writer, request)
}

// react keeps the first reaction.
func (s *scripted) react(reaction string) {
	select {
	case s.reactions <- reaction:
	default:
	}
}

// member starts a member, and returns its address.
func (s *scripted) member(t *testing.T) string {
	listener, server := listen(t), &http.Server{Handler: s, Protocols: new(http.Protocols)}
	server.Protocols.SetUnencryptedHTTP2(true)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(func() { _ = server.Close() })
	return listener.Addr().String()
}

// call makes the client call the failing method.
func (s *scripted) call(ctx context.Context, db *tenure.Client) (err error) {
	switch s.method {
	case "Range":
		_, err = db.KV().Get(ctx, "k")
	case "Put", "Authenticate":
		_, err = db.KV().Put(ctx, "k", "v")
	case "Watch":
		_, err = db.Resolve(ctx, "web")
	case "LeaseKeepAlive":
		var lease *tenure.Session
		if lease, err = db.Lease(ctx, time.Hour); err == nil {
			_, _ = tenure.Renew(lease), tenure.Renew(lease)
		}
	}
	return err
}

func (s *scripted) expected(user string) string {
	switch retry := s.sample.Retry; {
	case retry == "login" && (user == "" || s.method == "Authenticate"):
		return "never"
	case retry == "never" && s.method == "LeaseKeepAlive":
		// Only its deadline ends a lease.
		return "here"
	case retry != "never" && s.method == "Put" && s.sample.Executed == "unknown":
		return "unknown"
	}
	return s.sample.Retry
}

func TestClientFollowsEachHint(t *testing.T) {
	statuses, pages := retrySamples(t)
	for method, user := range map[string]string{"Range": "", "Put": "app", "Authenticate": "app", "Watch": "app", "LeaseKeepAlive": "app"} {
		for _, sample := range append(statuses, pages...) {
			t.Run(fmt.Sprint(method, sample), func(t *testing.T) {
				s := &scripted{sample: sample, method: method, reactions: make(chan string, 1)}
				db := connect(t, s.member(t)+","+s.member(t), tenure.User(user, "example"))

				go func() {
					if err := s.call(t.Context(), db); errors.Is(err, tenure.ErrUnknown) {
						s.react("unknown")
					} else if err != nil {
						s.react("never")
					}
				}()
				equal(t, next(t, s.reactions), s.expected(user))
			})
		}
	}
}

func TestMultiplexedErrorsCarryTheirHints(t *testing.T) {
	statuses, _ := retrySamples(t)
	for _, sample := range statuses {
		details, err := proto.Marshal(sample.status().Proto())
		must(t, err)

		retry, mayBeDone := tenure.MultiplexedHint(&wire.MultiplexedResponse{
			Code: int32(sample.Code), Error: sample.Message, Details: details, Metadata: sample.Metadata,
		})
		equal(t, retry, sample.Retry)
		equal(t, mayBeDone, sample.Executed == "unknown")
	}
}

func TestStreamIsReopenedOnceWhenItsCredentialsExpire(t *testing.T) {
	config, trust := selfSigned(t, "127.0.0.1")
	credentials := &changingToken{}
	credentials.token.Store(new("first"))
	var accept sync.Once
	endpoint := serveTLS(t, listen(t), config, func(_ any, stream grpc.ServerStream) error {
		accept.Do(func() { _ = stream.SendMsg(&etcd.WatchResponse{Created: true}) })
		credentials.token.Store(new("second"))
		sent, _ := metadata.FromIncomingContext(stream.Context())
		return status.Error(codes.Unauthenticated, fmt.Sprint(sent["token"], sent["authorization"]))
	})

	db := connect(t, endpoint, trust, tenure.Dialing(grpc.WithPerRPCCredentials(credentials)))
	_, failure := collect(db.KV().Watch(t.Context(), "k", 1))
	mentions(t, next(t, failure), "second")
}

func TestResolverOfGRPCOutlastsARefusal(t *testing.T) {
	s := &scripted{sample: retrySample{Code: codes.PermissionDenied}, method: "Watch", reactions: make(chan string, 1)}
	db := connect(t, s.member(t), tenure.IdleInterval(100*time.Millisecond))
	channel, err := grpc.NewClient("tenure:///web", grpc.WithResolvers(db.Resolver()), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	defer channel.Close()

	channel.Connect()
	equal(t, next(t, s.reactions), "here")
}
