// The signals that tell a holder to stop.

package tenure

import (
	"context"
	"sync"
	"sync/atomic"
)

var errClosing = &LostError{clientClosed}

// stopSignal is a context that also ends when a grant is lost or its client is being closed.
type stopSignal struct {
	context.Context
	cancel      context.CancelCauseFunc
	acquisition *acquisition
	subscribe   sync.Once
}

// stopSignals is the part of an acquisition that its holder watches.
type stopSignals struct {
	// work is the context of the function, and lost is behind Held.Lost. Either may be nil.
	work, lost atomic.Pointer[stopSignal]
}

func (a *acquisition) newStopSignal(parent context.Context) *stopSignal {
	ctx, cancel := context.WithCancelCause(parent)
	return &stopSignal{Context: ctx, cancel: cancel, acquisition: a}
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
	if a.life.Err() == nil && a.undisturbed().Err() != nil {
		return errClosing
	}
	return context.Cause(a.life)
}

func (s *stopSignal) Done() <-chan struct{} {
	s.subscribe.Do(func() {
		stopLoss := context.AfterFunc(s.acquisition.life, s.update)
		stopClosing := context.AfterFunc(s.acquisition.undisturbed(), s.update)
		context.AfterFunc(s.Context, func() {
			stopLoss()
			stopClosing()
		})
	})

	s.update()
	return s.Context.Done()
}

func (s *stopSignal) Err() error {
	s.update()
	return s.Context.Err()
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
