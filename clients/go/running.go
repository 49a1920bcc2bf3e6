// The work that runs under grants. Shutdown waits for it, and it must not wait for itself.

package tenure

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// running is a client's work: the functions that have not returned, and the handles that are not released.
type running struct {
	lock sync.Mutex
	// grants has each grant by the mark on the stack of its function. The mark of a handle is on no stack.
	grants map[mark]*Held
	// idle is created by close. isIdle is set when the channel is closed.
	idle   chan struct{}
	isIdle bool
	// working counts the marks on stacks. Unlike grants, it omits those that are being released.
	working atomic.Int64
}

// enter adds a grant. It returns false if its work may no longer start.
func (r *running) enter(id mark, held *Held) bool {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.isIdle || held.admission.Err() != nil {
		return false
	}

	r.grants[id] = held
	return true
}

func (r *running) exit(id mark) {
	r.lock.Lock()
	defer r.lock.Unlock()
	delete(r.grants, id)
	r.signalIfIdle()
}

func (r *running) exitHandle(id mark) {
	r.exit(id)
	id.free()
}

// deservesGrace reports whether any work runs that has not lost its grant.
func (r *running) deservesGrace() bool {
	r.lock.Lock()
	defer r.lock.Unlock()
	for _, held := range r.grants {
		if end := context.Cause(held.acquisition.life); end == nil || end == errReleased || end == errResigned {
			return true
		}
	}
	return false
}

// call runs the function of a grant that has entered.
func (r *running) call(id mark, function func()) {
	r.working.Add(1)
	defer r.working.Add(-1)
	id.under(function)
}

// close returns a channel that is closed once no work runs. It must be called only once.
func (r *running) close(awaitsHandles bool) <-chan struct{} {
	r.lock.Lock()
	defer r.lock.Unlock()
	maps.DeleteFunc(r.grants, func(_ mark, held *Held) bool { return held.isHandle && !awaitsHandles })
	r.idle = make(chan struct{})
	r.signalIfIdle()
	return r.idle
}

func (r *running) signalIfIdle() {
	if r.idle != nil && !r.isIdle && len(r.grants) == 0 {
		r.isIdle = true
		close(r.idle)
	}
}

// onThisGoroutine returns the grants whose functions enclose the caller, the outermost first.
func (r *running) onThisGoroutine() (grants []*Held) {
	if r.working.Load() == 0 {
		return nil
	}

	found := marksOnStack()
	r.lock.Lock()
	defer r.lock.Unlock()
	for _, id := range slices.Backward(found) {
		if held := r.grants[id]; held != nil {
			grants = append(grants, held)
		}
	}
	return grants
}

// enclosingKey is the context key for the grants of a client under which a function runs.
type enclosingKey struct{ client *Client }

// enclosing returns the valid grants that cannot be released while the caller waits: those of its
// goroutine, and those whose release would cancel its context.
func (c *Client) enclosing(ctx context.Context) []*Held {
	grants := c.running.onThisGoroutine()
	if inherited, ok := ctx.Value(enclosingKey{c}).([]*Held); ok && ctx.Done() != nil {
		for _, held := range inherited {
			if !slices.Contains(grants, held) {
				grants = append(grants, held)
			}
		}
	}
	return slices.DeleteFunc(grants, func(held *Held) bool { return held.loss() != nil })
}

// heldBy returns the parts of these grants that concern one lock.
func heldBy(grants []*Held, name string) []*wire.LockSpec {
	var specs []*wire.LockSpec
	for _, held := range grants {
		for _, spec := range held.specs {
			if spec.GetName() == name {
				specs = append(specs, spec)
			}
		}
	}
	return specs
}

// blocksItself reports whether a request can be granted only after the caller's own grants of that
// lock have ended. The obstacle is the lock's state, or nil if that is unknown.
func blocksItself(wanted *wire.LockSpec, own []*wire.LockSpec, obstacle *wire.LockSummary) bool {
	switch {
	case len(own) == 0:
		return false
	case wanted.GetMode() == wire.LockMode_LOCK_MODE_EXCLUSIVE || wanted.GetMode() != own[0].GetMode():
		return true
	case wanted.GetMode() == wire.LockMode_LOCK_MODE_SHARED:
		// A reader does not overtake a writer, and the writer waits for the caller.
		return obstacle.GetWaiterCount() > 0 && obstacle.GetDelay() == nil
	}

	var permits uint32
	for _, spec := range own {
		permits += max(spec.GetPermits(), 1)
	}
	if capacity := cmp.Or(obstacle.GetCapacity(), wanted.GetCapacity()); capacity > 0 && permits+max(wanted.GetPermits(), 1) > capacity {
		return true
	}
	// If the caller is the only holder, everyone in the queue waits for it.
	return obstacle.GetPermitsUsed() == permits && obstacle.GetDelay() == nil
}

// deadlock returns the error for a nested request. With a time limit it is also ErrBusy, which the
// wait would have ended in.
func deadlock(name string, wait time.Duration) error {
	err := fmt.Errorf("%w: %s is already held by the enclosing function, and is not reentrant", ErrDeadlock, name)
	if wait < forever {
		return fmt.Errorf("%w: %w", ErrBusy, err)
	}
	return err
}
