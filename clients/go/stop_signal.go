// The signals that tell a holder to stop.

package tenure

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

var errClosing = &LostError{clientClosed}

// stopSignal is a context that also ends when a grant is lost or its holder is asked to stop.
type stopSignal struct {
	lazyContext
	acquisition *acquisition
	subscribe   sync.Once
}

// stopSignals is the part of an acquisition that its holder watches.
type stopSignals struct {
	// work is the context of the function, and lost is behind Held.Lost. Either may be nil.
	work, lost atomic.Pointer[stopSignal]
	// handover is the request to stop for a leader that did not listen for handovers. It is final.
	handover atomic.Pointer[LostError]
}

func (a *acquisition) newStopSignal(parent context.Context) *stopSignal {
	return &stopSignal{lazyContext: lazyContext{parent: parent}, acquisition: a}
}

// undisturbed returns the period after which the client asks the holder to stop. A term gets no grace
// period, because it never ends by itself.
func (a *acquisition) undisturbed() context.Context {
	if a.isCandidacy() {
		return a.session.client.admitting
	}
	return a.session.client.life
}

// stopCause returns why the holder should stop, or nil.
func (a *acquisition) stopCause() error {
	switch handover := a.signals.handover.Load(); {
	case a.life.Err() != nil:
		return a.life.cause()
	case a.undisturbed().Err() != nil:
		return errClosing
	case handover != nil:
		return handover
	}
	return nil
}

// handOver passes a handover to the leader's listener, or else asks the leader to stop. The session's lock
// must be held.
func (a *acquisition) handOver(request proto.Message, successor string) {
	// The request is there before the context ends, for a leader that then looks for it.
	a.ask(request, successor)
	if !a.isListening {
		a.signals.handover.CompareAndSwap(nil, &LostError{"a handover to " + successor + " was requested"})
		a.signals.update()
	}
	a.noteStopping()
}

// noteStopping tells the cluster, once and in the background, that a leader has been asked to stop.
func (a *acquisition) noteStopping() {
	if a.life.Err() != nil || a.isStopping.Swap(true) {
		return
	}

	go func() {
		in := &wire.UpdateCandidateRequest{Name: a.name(), StoppingToken: a.token}
		request := call{method: "/tenure.v1.Elections/UpdateCandidate", in: in, out: &wire.UpdateCandidateResponse{}}
		err := despiteOutage(a.life, func() error { return a.session.do(a.life, request) })
		if err != nil && a.life.Err() == nil {
			a.session.client.log(slog.LevelWarn, "cannot report that the leader is stopping", "name", a.name(), "error", err)
		}
	}()
}

func (s *stopSignal) Done() <-chan struct{} {
	s.subscribe.Do(func() {
		stopLoss := context.AfterFunc(s.acquisition.life, s.update)
		stopClosing := context.AfterFunc(s.acquisition.undisturbed(), s.update)
		context.AfterFunc(&s.lazyContext, func() {
			stopLoss()
			stopClosing()
		})
	})

	s.update()
	return s.lazyContext.Done()
}

func (s *stopSignal) Err() error {
	s.update()
	return s.lazyContext.Err()
}

// update ends the signal if there is a cause.
func (s *stopSignal) update() {
	if s == nil {
		return
	}
	if cause := s.acquisition.stopCause(); cause != nil {
		s.cancel(cause)
	}
}

// update ends the signals now instead of on another goroutine, if there is a cause.
func (s *stopSignals) update() {
	s.work.Load().update()
	s.lost.Load().update()
}
