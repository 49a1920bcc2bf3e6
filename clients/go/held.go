package tenure

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"time"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Held is a grant of a lock, or a term of an election. It is valid for as long as Check succeeds.
type Held struct {
	client      *Client
	acquisition *acquisition
	// specs is empty for a term.
	specs  []*wire.LockSpec
	guards []*wire.Guard
	// enclosing has the grants under which this one was requested.
	enclosing []*Held
	// admission is the period during which its work may start.
	admission context.Context
	isHandle  bool
}

func hold(a *acquisition, specs []*wire.LockSpec, guards ...*wire.Guard) *Held {
	return &Held{client: a.session.client, acquisition: a, specs: specs, guards: guards}
}

func (h *Held) compares() (compares []*etcd.Compare) {
	for _, guard := range h.guards {
		compares = append(compares, guard.GetCompare())
	}
	return compares
}

// Token returns the fencing token. Later grants of the same name have greater tokens.
// docs/guides/fencing.md shows how a database uses it to reject a former holder.
func (h *Held) Token() int64 { return h.acquisition.token }

// Guard proves the grant in the metadata tenure-guard of a write. It covers all locks of the grant.
func (h *Held) Guard() string {
	var texts []string
	for _, guard := range h.guards {
		texts = append(texts, guard.GetText())
	}
	return strings.Join(texts, ",")
}

// GuardKey returns the key that exists while the grant lasts, and the revision at which it was
// created, for transactions of etcd's own client.
func (h *Held) GuardKey() (key string, createRevision int64) {
	compare := h.guards[0].GetCompare()
	return string(compare.GetKey()), compare.GetCreateRevision()
}

// KV returns keys and values whose writes fail with ErrStale once the grant has ended.
func (h *Held) KV() *KV {
	return &KV{client: h.client, compares: h.compares(), cluster: h.acquisition.session.cluster}
}

// Lost is closed once the grant has ended, or its holder is asked to stop: by Shutdown, by Close, or by a
// handover for which the leader does not listen.
func (h *Held) Lost() <-chan struct{} {
	lost := &h.acquisition.signals.lost
	if lost.Load() == nil {
		lost.CompareAndSwap(nil, h.acquisition.newStopSignal(context.Background()))
	}
	return lost.Load().Done()
}

// Remaining returns how long the grant may still be relied on. It is the time limit for a step that
// has effects outside this process. A request to stop does not shorten it.
func (h *Held) Remaining() time.Duration {
	// In this order, so that a renewal that revokes the grant cannot lend it the new deadline.
	left := min(h.acquisition.session.Remaining(), h.acquisition.untilLimit())
	if h.acquisition.life.Err() != nil {
		return 0
	}
	return left
}

// Check returns a LostError if the grant has ended, or its holder is asked to stop. It sends no request, so
// call it before each such step.
func (h *Held) Check() error {
	err := cmp.Or(h.loss(), h.acquisition.stopCause())
	if err != nil {
		h.acquisition.signals.update()
	}
	return err
}

// loss returns a LostError if the grant has ended.
func (h *Held) loss() error {
	sessionErr := h.acquisition.session.Check()
	h.acquisition.untilLimit()
	return cmp.Or(context.Cause(h.acquisition.life), sessionErr)
}

// run calls work under the grant, and then gives the grant back.
func (h *Held) run(ctx context.Context, work func(context.Context) error) error {
	return h.keepDuring(ctx, func(ctx context.Context) error { return h.supervise(ctx, work) })
}

// keepDuring keeps the grant, even after Close, until work has ended, also by a panic or runtime.Goexit.
func (h *Held) keepDuring(ctx context.Context, work func(context.Context) error) error {
	id := takeMark()
	err := h.runMarked(ctx, id, work)
	id.free()
	return err
}

func (h *Held) runMarked(ctx context.Context, id mark, work func(context.Context) error) (err error) {
	if !h.client.running.enter(id, h) {
		h.acquisition.end()
		return errClosing
	}
	defer h.client.running.exit(id)
	// A failed release does not undo the work. It is logged, and retried in the background.
	defer func() { _ = h.acquisition.endAndWait() }()

	ctx = context.WithValue(ctx, enclosingKey{h.client}, append(h.enclosing, h))
	if err := cmp.Or(h.loss(), context.Cause(ctx)); err != nil {
		return err
	}
	h.client.running.call(id, func() { err = work(ctx) })
	return err
}

// supervise calls the application's function with a context that ends when it should stop.
func (h *Held) supervise(ctx context.Context, work func(context.Context) error) error {
	signal := h.acquisition.newStopSignal(ctx)
	defer signal.cancel(nil)
	h.acquisition.signals.work.Store(signal)
	err := work(signal)

	cause := cmp.Or(h.loss(), h.acquisition.stopCause())
	if cause != nil && errors.Is(err, context.Canceled) {
		return cause
	}

	// A result after a loss or the closing must not be taken for a whole one.
	if err != nil || cause == errReleased || cause == h.acquisition.signals.handover.Load() {
		return err
	}
	return cause
}
