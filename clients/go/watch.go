// Watches of keys.

package tenure

import (
	"context"
	"fmt"
	"iter"
	"runtime"
	"strconv"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

// Watch yields each change of a key once and in order. It starts after a revision or, if that is 0,
// during this call, however much later the loop begins. ErrCompacted tells that changes were missed
// for good, through compaction, a restore, or a revision that went back.
func (k *KV) Watch(ctx context.Context, key string, revision int64) iter.Seq2[Change, error] {
	return watch{client: k.client, key: []byte(key), after: revision}.changes(ctx)
}

// WatchAll is like Watch, for all keys with a prefix.
func (k *KV) WatchAll(ctx context.Context, prefix string, revision int64) iter.Seq2[Change, error] {
	key, end := span(prefix)
	return watch{client: k.client, key: key, end: end, after: revision}.changes(ctx)
}

type watch struct {
	client   *Client
	key, end []byte
	// cluster is the one whose revisions the watch counts.
	cluster *cluster
	// after is the revision up to which all changes have been passed on.
	after int64
	// reached is the greatest revision that the cluster is known to have had.
	reached int64
	// reported is the greatest revision in a response. A member that has skipped it ends the reopened watch.
	reported int64
	// fragments has the events of a response that is not complete yet.
	fragments []*etcd.Event
}

// watching is a watch that runs in the background.
type watching struct {
	// batches is closed after err has been set.
	batches chan []*etcd.Event
	err     error
	stop    context.CancelFunc
}

// changes starts the watch. A second loop over the result starts again at the same revision.
func (w watch) changes(ctx context.Context) iter.Seq2[Change, error] {
	w.cluster = w.client.pin.get()
	// The revision may be in the future, so only one that the client has seen counts as reached.
	w.reached = min(w.after, w.cluster.highestRevision())
	if w.after == 0 {
		var attempts trace
		var err error
		if w.after, err = w.currentRevision(ctx, &attempts); err != nil {
			return func(yield func(Change, error) bool) { yield(Change{}, err) }
		}
		w.reached, w.cluster = w.after, attempts.cluster
	}

	unread := new(atomic.Pointer[watching])
	unread.Store(w.start(ctx))
	abandoned := runtime.AddCleanup(unread, func(stop context.CancelFunc) { stop() }, unread.Load().stop)

	return func(yield func(Change, error) bool) {
		abandoned.Stop()
		running := unread.Swap(nil)
		if running == nil {
			running = w.start(ctx)
		}
		defer running.stop()

		for batch := range running.batches {
			for _, event := range batch {
				if !yield(Change{pairOf(event.GetKv()), event.GetType() == etcd.Event_DELETE}, nil) {
					return
				}
			}
		}
		yield(Change{}, running.err)
	}
}

// start runs a copy of the watch.
func (w watch) start(ctx context.Context) *watching {
	ctx, stop := either(ctx, w.client.life)
	running := &watching{batches: make(chan []*etcd.Event), stop: stop}
	responses := stream[etcd.WatchResponse]{
		method: "/etcdserverpb.Watch/Watch", cluster: w.cluster, request: w.request, probe: w.probe,
		metadata: func() []string { return []string{"tenure-reached", strconv.FormatInt(w.reported, 10)} },
		handle: func(response *etcd.WatchResponse) error {
			batch, err := w.take(ctx, response)
			if len(batch) == 0 {
				return err
			}
			select {
			case running.batches <- batch:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		},
	}

	go func() {
		defer close(running.batches)
		running.err = responses.follow(ctx, w.client)
		if running.err == w.cluster.left() {
			running.err = fmt.Errorf("%w: %w; read the keys again", ErrCompacted, running.err)
		}
	}()
	return running
}

func (w *watch) request() (proto.Message, error) {
	w.fragments = nil
	create := &etcd.WatchCreateRequest{
		Key: w.key, RangeEnd: w.end, StartRevision: w.after + 1, ProgressNotify: true, Fragment: true,
	}
	return &etcd.WatchRequest{RequestUnion: &etcd.WatchRequest_CreateRequest{CreateRequest: create}}, nil
}

// take returns the events of the revisions that a response completes.
func (w *watch) take(ctx context.Context, response *etcd.WatchResponse) ([]*etcd.Event, error) {
	revision := response.GetHeader().GetRevision()
	w.reached, w.reported = max(w.reached, revision), max(w.reported, revision)
	switch {
	case response.GetCompactRevision() != 0:
		return nil, fmt.Errorf("%w: read the keys again", ErrCompacted)
	case response.GetCanceled():
		return nil, &RefusedError{Text: response.GetCancelReason()}
	case response.GetCreated() && revision < w.reached:
		// The member lags, or the cluster was restored without raising its revision.
		current, err := w.currentRevision(ctx, nil)
		if err == nil && current < w.reached {
			err = fmt.Errorf("%w: the revision went back from %d to %d; read the keys again", ErrCompacted, w.reached, current)
		}
		return nil, err
	case response.GetCreated():
		return nil, nil
	}

	w.fragments = append(w.fragments, response.GetEvents()...)
	if response.GetFragment() {
		return nil, nil
	}
	batch := w.fragments
	w.fragments = nil

	if len(batch) == 0 {
		w.after = max(w.after, revision)
	} else {
		w.after = batch[len(batch)-1].GetKv().GetModRevision()
	}
	return batch, nil
}

// probe asks for progress, which keeps an idle watch ahead of compaction and shows that its member is
// alive. A server does not respond before the start revision exists, so that case is checked by a read.
func (w *watch) probe(ctx context.Context, open grpc.ClientStream, intervals int) bool {
	progress := &etcd.WatchRequest_ProgressRequest{ProgressRequest: &etcd.WatchProgressRequest{}}
	if err := open.SendMsg(&etcd.WatchRequest{RequestUnion: progress}); err != nil || intervals != idleIntervalsMax-1 {
		return false
	}

	current, err := w.currentRevision(ctx, nil)
	return err == nil && w.reached <= current && current <= w.after
}

// currentRevision reads a watched key, as the user may have no right to any other.
func (w *watch) currentRevision(ctx context.Context, attempts *trace) (int64, error) {
	in, out := &etcd.RangeRequest{Key: w.key, CountOnly: true}, &etcd.RangeResponse{}
	err := w.client.do(ctx, call{method: "/etcdserverpb.KV/Range", in: in, out: out, trace: attempts})
	return out.GetHeader().GetRevision(), err
}
