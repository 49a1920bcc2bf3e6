// Streams that are reopened when they break, fall silent, or the client leaves their member.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// idleIntervalsMax is the number of idle intervals after which a stream counts as dead. Together they
// must exceed the 10 s between the server's heartbeats.
const idleIntervalsMax = 3

// errStop is how a handler ends its stream without a failure.
var errStop = errors.New("stop")

// stream describes a stream of messages of type T.
type stream[T any] struct {
	method string
	// cluster is where the stream starts. When the client leaves it, the stream ends, unless it has
	// restart, which must then forget all that was received.
	cluster *cluster
	restart func()
	// servesGrants: the stream continues after Close while functions run.
	servesGrants bool
	// idleInterval, if set, replaces the client's for a stream with rarer heartbeats.
	idleInterval time.Duration
	// request returns the request for each opening.
	request func() (proto.Message, error)
	// metadata, if set, returns further keys and values for each opening.
	metadata func() []string
	// handle is called for each message. An error ends the stream.
	handle func(*T) error
	// probe is set for bidirectional streams without heartbeats. It is called after each idle interval,
	// with their number so far, and returns true if the silence is known to hide nothing.
	probe func(ctx context.Context, open grpc.ClientStream, intervals int) bool
}

// follow handles messages until there is a final error. It outlasts outages of any length.
func (s stream[T]) follow(ctx context.Context, c *Client) error {
	life := c.life
	if s.servesGrants {
		life = c.serving
	}
	ctx, cancel := either(ctx, life)
	defer cancel()

	var pauses backoff
	var skipped skips
	for ctx.Err() == nil {
		opened := now()
		reading, stop := either(ctx, s.cluster.life)
		err := c.attempt(reading, call{method: s.method, cluster: s.cluster}, lasting, forever, func(ctx context.Context, via link) error {
			return s.read(via.outgoing(ctx), c, via.ClientConn)
		})
		stop()
		if err == errStop {
			return nil
		}

		if change := s.cluster.left(); change != nil {
			if s.restart == nil {
				return change
			}
			s.restart()
			s.cluster, skipped = c.pin.get(), skips{}
			continue
		}
		cause := skipped.exhaust(c.pool, err)
		if s.restart != nil && (errors.Is(cause, ErrClusterChanged) || errors.Is(err, ErrClusterChanged)) {
			// The client may yet follow the other cluster.
			if stranded := c.pin.strandedError(); stranded != nil {
				return stranded
			}
			skipped = skips{}
			sleep(ctx, pauses.pause())
			continue
		}
		if errors.Is(cause, ErrClusterChanged) || c.isMisconfigured(cause) {
			return fmt.Errorf("%w: %w", ErrUnavailable, cause)
		}
		if _, isFault := errors.AsType[*fault](err); !isFault && !isOutage(err) || errors.Is(err, ErrClusterChanged) {
			return err
		}

		if opened.elapsed() > time.Second {
			pauses.reset()
			skipped = skips{}
		}
		sleep(ctx, pauses.pause())
	}
	return context.Cause(ctx)
}

// read opens the stream once, and handles its messages.
func (s stream[T]) read(ctx context.Context, c *Client, connection *grpc.ClientConn) error {
	request, err := s.request()
	if err != nil {
		return err
	}

	if s.metadata != nil {
		ctx = metadata.AppendToOutgoingContext(ctx, s.metadata()...)
	}
	// A member without a leader would otherwise keep sending heartbeats about outdated state.
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(ctx, "hasleader", "true"))
	defer cancel()
	open, err := connection.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: s.probe != nil}, s.method)
	if err != nil {
		return err
	}
	// After io.EOF, receiving returns the actual error.
	if err := open.SendMsg(request); err != nil && err != io.EOF {
		return err
	}

	messages := make(chan *T)
	failure := make(chan error, 1)
	go func() { failure <- receive(ctx, open, messages) }()

	// gRPC asks for per-RPC credentials once per stream. If they expire, the next opening gets fresh ones.
	wasAccepted := false
	reopenIfExpired := func(err error) error {
		if wasAccepted && c.name == "" && needsLogin(err) {
			return &postponed{&fault{err.Error(), true}}
		}
		return err
	}

	for intervals := 0; intervals < idleIntervalsMax; {
		select {
		case err := <-failure:
			return reopenIfExpired(err)
		case message := <-messages:
			if err := s.cluster.accept(message); err != nil {
				return err
			}
			intervals = 0
			c.setState(nil, StateConnected, nil)
			if err := s.handle(message); err != nil {
				return reopenIfExpired(err)
			}
			wasAccepted = true
		case <-time.After(cmp.Or(s.idleInterval, c.idleInterval)):
			intervals++
			if s.probe != nil && s.probe(ctx, open, intervals) {
				intervals = 0
			}
		}
	}
	return errSilent
}

func receive[T any](ctx context.Context, open grpc.ClientStream, messages chan<- *T) error {
	for {
		message := new(T)
		if err := open.RecvMsg(message); err != nil {
			return withHint(err, open.Trailer())
		}

		select {
		case messages <- message:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// always returns the request function of a stream whose request never changes.
func always(request proto.Message) func() (proto.Message, error) {
	return func() (proto.Message, error) { return request, nil }
}
