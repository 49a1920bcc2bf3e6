// The signals that tell a holder to stop. A function that returns nil after Close may have completed or
// given up, so they record whether it has received one.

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
	// done gets one value before it is closed, so its length shows any receive.
	done      chan struct{}
	subscribe sync.Once
	fire      sync.Once
}

// stopSignals is the part of an acquisition that its holder watches.
type stopSignals struct {
	// work is the context of the function, and lost is behind Held.Lost. Either may be nil.
	work, lost atomic.Pointer[stopSignal]
	// wasTold: a call has returned errClosing to the holder.
	wasTold atomic.Bool
}

func (a *acquisition) newStopSignal(parent context.Context) *stopSignal {
	ctx, cancel := context.WithCancelCause(parent)
	return &stopSignal{Context: ctx, cancel: cancel, acquisition: a, done: make(chan struct{}, 1)}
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
			s.update()
		})
	})

	s.update()
	return s.done
}

func (s *stopSignal) Err() error {
	if s.Context.Err() == nil && s.acquisition.stopCause() == nil {
		return nil
	}

	s.update()
	<-s.done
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

	if s.Context.Err() != nil {
		s.fire.Do(func() {
			s.done <- struct{}{}
			close(s.done)
		})
	}
}

// deliveredCause returns why the signal has ended if it was read since, and otherwise nil.
func (s *stopSignal) deliveredCause() error {
	if s == nil || s.Context.Err() == nil {
		return nil
	}

	s.update()
	if len(s.done) > 0 {
		return nil
	}
	return context.Cause(s.Context)
}

// update ends the signals now instead of on another goroutine, if there is a cause.
func (s *stopSignals) update() {
	s.work.Load().update()
	s.lost.Load().update()
}

// haveDeliveredClosing reports whether the holder has learnt of Close.
func (s *stopSignals) haveDeliveredClosing() bool {
	return s.wasTold.Load() || s.work.Load().deliveredCause() == errClosing || s.lost.Load().deliveredCause() == errClosing
}
