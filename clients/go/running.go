// The functions that run under grants. Close waits for them, and they must not wait for themselves.

package tenure

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// running is the set of a client's grants whose function has not returned.
type running struct {
	lock sync.Mutex
	// grants has each grant by the mark on the stack of its function.
	grants map[mark]*Held
	// locks counts the grants by the names of their locks.
	locks map[string]int
	// idle is created by close, and closed once no function runs.
	idle chan struct{}
	// working counts the marks on stacks. Unlike grants, it omits those that are being released.
	working atomic.Int64
}

// enter adds a grant. It returns false after close.
func (r *running) enter(id mark, held *Held) bool {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.idle != nil {
		return false
	}

	if r.grants == nil {
		r.grants = map[mark]*Held{}
		r.locks = map[string]int{}
	}
	r.grants[id] = held
	r.countLocks(held, 1)
	return true
}

func (r *running) exit(id mark) {
	r.lock.Lock()
	defer r.lock.Unlock()

	r.countLocks(r.grants[id], -1)
	delete(r.grants, id)
	if r.idle != nil && len(r.grants) == 0 {
		close(r.idle)
	}
}

// call runs the function of a grant that has entered.
func (r *running) call(id mark, function func()) {
	r.working.Add(1)
	defer r.working.Add(-1)
	id.under(function)
}

func (r *running) countLocks(held *Held, change int) {
	for _, spec := range held.specs {
		if r.locks[spec.GetName()] += change; r.locks[spec.GetName()] == 0 {
			delete(r.locks, spec.GetName())
		}
	}
}

// underAny reports whether a function runs under one of these locks, on any goroutine.
func (r *running) underAny(specs []*wire.LockSpec) bool {
	r.lock.Lock()
	defer r.lock.Unlock()
	return slices.ContainsFunc(specs, func(spec *wire.LockSpec) bool { return r.locks[spec.GetName()] > 0 })
}

// close admits no more functions. The channel is closed once all have returned.
func (r *running) close() <-chan struct{} {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.idle == nil {
		r.idle = make(chan struct{})
		if len(r.grants) == 0 {
			close(r.idle)
		}
	}
	return r.idle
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
