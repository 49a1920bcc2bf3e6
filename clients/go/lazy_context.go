// A cancellable context that costs almost nothing unless it is waited for. An uncontended lock has four,
// which usually end without having been looked at.

package tenure

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// lazyContext behaves like the result of context.WithCancelCause, but creates that only on demand.
type lazyContext struct {
	parent context.Context
	// differs is set before the context can differ from its parent. Until then, readers need no lock.
	differs atomic.Bool

	lock sync.Mutex
	// ended is the cause of a cancellation that came before the parent's end, and before full was created.
	ended error
	// full is the context that replaces this one, or nil.
	full       context.Context
	cancelFull context.CancelCauseFunc
	// waker is the channel of a running call of awaitWaker, or nil.
	waker chan struct{}
}

func (c *lazyContext) Deadline() (time.Time, bool) { return c.parent.Deadline() }

func (c *lazyContext) Done() <-chan struct{} {
	c.differs.Store(true)
	c.lock.Lock()
	defer c.lock.Unlock()
	return c.expand().Done()
}

func (c *lazyContext) Err() error {
	// In this order, so that the parent's error cannot be followed by another one.
	if err := c.parent.Err(); !c.differs.Load() {
		return err
	}

	c.lock.Lock()
	defer c.lock.Unlock()
	if c.ended != nil {
		return context.Canceled
	}
	return cmp.Or(c.full, c.parent).Err()
}

// Value also serves context.Cause, which finds a cause only in a context of that package.
func (c *lazyContext) Value(key any) any {
	if !c.differs.Load() {
		return c.parent.Value(key)
	}

	c.lock.Lock()
	defer c.lock.Unlock()
	return c.expand().Value(key)
}

// cause is like context.Cause, but creates no full context.
func (c *lazyContext) cause() error {
	if c.Err() == nil {
		return nil
	}

	c.lock.Lock()
	defer c.lock.Unlock()
	if c.ended != nil {
		return c.ended
	}
	return context.Cause(cmp.Or(c.full, c.parent))
}

// cancel ends the context. The first cause stays, and nil stands for context.Canceled.
func (c *lazyContext) cancel(cause error) {
	c.differs.Store(true)
	c.lock.Lock()
	defer c.lock.Unlock()

	switch {
	case c.full != nil:
		c.cancelFull(cause)
	case c.ended == nil && c.parent.Err() == nil:
		c.ended = cmp.Or(cause, context.Canceled)
	}
	if c.waker != nil {
		offer(c.waker, struct{}{})
	}
}

// expand returns the full context. The lock must be held.
func (c *lazyContext) expand() context.Context {
	switch {
	case c.full != nil:
	case c.ended == nil:
		c.full, c.cancelFull = context.WithCancelCause(c.parent)
	default:
		c.full, c.cancelFull = context.WithCancelCause(context.WithoutCancel(c.parent))
		c.cancelFull(c.ended)
	}
	return c.full
}

// setWaker makes a cancellation signal a channel. It returns false if the context already differs from its
// parent, or has another waker.
func (c *lazyContext) setWaker(waker chan struct{}) bool {
	c.lock.Lock()
	defer c.lock.Unlock()
	if c.differs.Load() || c.waker != nil {
		return false
	}

	c.waker = waker
	return true
}

func (c *lazyContext) clearWaker() {
	c.lock.Lock()
	defer c.lock.Unlock()
	c.waker = nil
}

// awaitWaker waits for a signal or the end of a context, without expanding a lazy one. The channel must have
// room for one signal, and may be left with a spurious one.
func awaitWaker(ctx context.Context, waker chan struct{}) {
	if lazy, isLazy := ctx.(*lazyContext); isLazy && lazy.setWaker(waker) {
		defer lazy.clearWaker()
		ctx = lazy.parent
	}

	if done := ctx.Done(); done == nil {
		<-waker
	} else {
		select {
		case <-waker:
		case <-done:
		}
	}
}
