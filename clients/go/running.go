// The functions that run under grants. Close waits for them, and they must not wait for themselves.

package tenure

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// running is the set of a client's grants whose function has not returned.
type running struct {
	lock sync.Mutex
	// grants has the grants of each goroutine, the outermost first.
	grants map[string][]*Held
	// locks counts the grants by the names of their locks.
	locks map[string]int
	// idle is created by close, and closed once no function runs.
	idle chan struct{}
}

// enter adds a grant. It returns all grants of this goroutine, and the function that removes the new
// one, which is nil after close.
func (r *running) enter(held *Held) (grants []*Held, exit func()) {
	id := goroutineID()
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.idle != nil {
		return nil, nil
	}

	if r.grants == nil {
		r.grants = map[string][]*Held{}
		r.locks = map[string]int{}
	}
	outer := r.grants[id]
	r.grants[id] = append(slices.Clip(outer), held)
	r.countLocks(held, 1)

	return slices.Clone(r.grants[id]), func() {
		r.lock.Lock()
		defer r.lock.Unlock()
		r.countLocks(held, -1)
		if r.grants[id] = outer; len(outer) == 0 {
			delete(r.grants, id)
		}
		if r.idle != nil && len(r.grants) == 0 {
			close(r.idle)
		}
	}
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

func (r *running) onThisGoroutine() []*Held {
	id := goroutineID()
	r.lock.Lock()
	defer r.lock.Unlock()
	return slices.Clone(r.grants[id])
}

// goroutineID returns the number in the first line of a stack trace. A context cannot replace it:
// Close takes none, and nested code may use an unrelated one. The trace is slow, so callers avoid it.
func goroutineID() string {
	var buffer [40]byte
	return strings.Fields(string(buffer[:runtime.Stack(buffer[:], false)]))[1]
}

// enclosingKey is the context key for the grants of a client under which a function runs.
type enclosingKey struct{ client *Client }

// enclosing returns the valid grants that cannot be released while the caller waits: those of its
// goroutine, and those whose release would cancel its context.
func (c *Client) enclosing(ctx context.Context) []*Held {
	return c.withInherited(ctx, c.running.onThisGoroutine())
}

// withInherited adds the grants of a context to those of a goroutine, and removes the invalid ones.
func (c *Client) withInherited(ctx context.Context, grants []*Held) []*Held {
	if inherited, ok := ctx.Value(enclosingKey{c}).([]*Held); ok && ctx.Done() != nil {
		for _, held := range inherited {
			if !slices.Contains(grants, held) {
				grants = append(grants, held)
			}
		}
	}
	return slices.DeleteFunc(grants, func(held *Held) bool { return held.Check() != nil })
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
