// Attempts that are the first, the last, or executed late.

package tenure_test

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestRetryAfterRefusalsNeedsTimeForItsResponse(t *testing.T) {
	const pause = 100 * time.Millisecond
	equal(t, tenure.TimeForRetry(pause, time.Second, false), pause+50*time.Millisecond)
	equal(t, tenure.TimeForRetry(pause, time.Minute, false), pause+500*time.Millisecond)

	// A member that has not been tried is worth the risk, and an unknown outcome cannot get worse.
	equal(t, tenure.TimeForRetry(0, time.Minute, false), 0)
	equal(t, tenure.TimeForRetry(pause, time.Minute, true), pause)
}

func TestAttemptThatIsCutShortDoesNotHideTheCause(t *testing.T) {
	var refused atomic.Bool
	config, trusts := selfSigned(t, "127.0.0.1")
	endpoint := serveTLS(t, listen(t), config, func(_ any, stream grpc.ServerStream) error {
		if refused.Swap(true) {
			<-stream.Context().Done()
		}
		return status.Error(codes.Unavailable, "etcdserver: no leader")
	})

	_, err := connect(t, endpoint, trusts, tenure.Timeout(3*time.Second)).KV().Get(t.Context(), "k")
	is(t, err, tenure.ErrUnknown)
	if !strings.Contains(err.Error(), "no leader") {
		t.Fatal(err)
	}
}

func TestStartInAnOutageFailsOrKeepsTrying(t *testing.T) {
	ctx, server := t.Context(), newServer(t)
	db := connect(t, server.endpoint, tenure.Timeout(time.Second))
	terms := make(chan *tenure.Term, 1)
	background(func() error { return db.Election("e").Run(ctx, tenure.Candidate{}, untilCancelled(terms)) })
	resolving := background(func() error { _, err := db.Resolve(ctx, "web"); return err })

	is(t, db.Election("other").Lead(ctx, tenure.Candidate{}, nothing), tenure.ErrUnavailable)
	_, err := db.Register(ctx, tenure.Instance{Service: "web"})
	must(t, err)
	must(t, next(t, resolving))
	equal(t, db.State(), tenure.StateSuspended)

	server.run("http")
	next(t, terms)
}

func TestLateCopyOfADrainHasNoEffect(t *testing.T) {
	for _, endpoint := range []string{tenuretest.New(t).Endpoint(), start(t).endpoint} {
		var sent []proto.Message
		var replay proto.Message
		ctx := t.Context()
		db := connect(t, endpoint, intercept("/SetInstance", func(call exchange) error {
			in := call.in.(*wire.SetInstanceRequest)
			if replay != nil {
				proto.Reset(in)
				proto.Merge(in, replay)
				must(t, call.pass())
				return status.Error(codes.InvalidArgument, "replaced by a late copy")
			}
			if in.GetDrain() != nil {
				sent = append(sent, proto.Clone(in))
			}
			return call.pass()
		}))
		me, err := db.Register(ctx, tenure.Instance{Service: "web"})
		must(t, err)
		must(t, errors.Join(me.Drain(ctx, 0), me.Undrain(ctx)))

		for _, replay = range sent {
			mentions(t, me.Drain(ctx, 0), "late copy")
		}

		equal(t, len(resolve(t, db, "web").All()), 1)
	}
}

func TestDrainSparesTheProcessThatHasTakenOver(t *testing.T) {
	ctx, db := open(t)
	instance := tenure.Instance{Service: t.Name(), ID: "a", Takeover: true}
	former, err := db.Register(ctx, instance)
	must(t, err)
	registered := time.Now().UnixMilli()
	eventually(t, "a later incarnation is possible", func() bool { return time.Now().UnixMilli() > registered })
	_, err = db.Register(ctx, instance)
	must(t, err)

	mentions(t, former.Drain(ctx, 0), "no longer")
	mentions(t, former.Undrain(ctx), "no longer")
	equal(t, len(resolve(t, db, t.Name()).All()), 1)
}
