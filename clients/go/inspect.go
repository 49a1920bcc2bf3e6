// Queries about locks.

package tenure

import (
	"context"
	"fmt"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// inspectMax is the server's limit for the holders and the waiters in one response.
const inspectMax = 1000

// LockInfo is the state of a lock at one revision.
type LockInfo struct {
	Revision int64
	// Holders and Waiters have at most 1,000 elements each. Waiters are in the order of the queue.
	Holders, Waiters []Contender
	// Revoked has up to 16 former holders that may still be working, and block successors.
	Revoked []Contender
	// HolderCount includes revoked holders.
	HolderCount, WaiterCount int64
	// Capacity is 0 unless the lock is a semaphore.
	Capacity uint32
	// Delayed tells that a lock delay is in progress.
	Delayed bool
}

// Contender is a holder of a lock, or a waiter for it.
type Contender struct {
	Session int64
	Owner   string
	// Token is 0 for a waiter.
	Token   int64
	Shared  bool
	Permits uint32
	// Labels include "host" and "pid" if the client has set them.
	Labels map[string]string
	// Since is read from a server's clock, and is for display only.
	Since time.Time
}

// String returns the host and process, or the owner ID if they are unknown.
func (c Contender) String() string {
	if c.Labels["host"] == "" || c.Labels["pid"] == "" {
		return c.Owner
	}
	return c.Labels["host"] + ":" + c.Labels["pid"]
}

// Inspect returns the holders and the queue of a single lock.
func (l *Lock) Inspect(ctx context.Context) (*LockInfo, error) {
	name, err := l.single()
	if err != nil {
		return nil, err
	}
	in, out := &wire.InspectLockRequest{Name: name, Limit: inspectMax}, &wire.InspectLockResponse{}
	if err := l.client.do(ctx, call{method: "/tenure.v1.Locks/Inspect", in: in, out: out}); err != nil {
		return nil, err
	}

	lock := out.GetLock()
	info := &LockInfo{
		Revision: out.GetHeader().GetRevision(), Holders: holdersOf(out.GetHolders()), Revoked: holdersOf(lock.GetRevoked()),
		HolderCount: lock.GetHolderCount(), WaiterCount: lock.GetWaiterCount(),
		Capacity: lock.GetCapacity(), Delayed: lock.GetDelay() != nil,
	}
	for _, waiter := range out.GetWaiters() {
		contender := Contender{
			Session: waiter.GetSessionId(), Owner: waiter.GetOwnerId(),
			Labels: waiter.GetLabels(), Since: time.UnixMilli(waiter.GetSinceUnixMs()),
		}
		for _, spec := range waiter.GetLocks() {
			if spec.GetName() == name {
				contender.Shared, contender.Permits = spec.GetMode() == wire.LockMode_LOCK_MODE_SHARED, spec.GetPermits()
			}
		}
		info.Waiters = append(info.Waiters, contender)
	}
	return info, nil
}

// CheckToken reports whether a token belongs to a current holder of a single lock. The response is
// linearizable, but the grant can end right after it; only a guard or a fence protects a write.
func (l *Lock) CheckToken(ctx context.Context, token int64) (bool, error) {
	name, err := l.single()
	if err != nil {
		return false, err
	}

	in, out := &wire.CheckLockTokenRequest{Name: name, Token: token}, &wire.CheckLockTokenResponse{}
	err = l.client.do(ctx, call{method: "/tenure.v1.Locks/CheckToken", in: in, out: out})
	return err == nil && out.GetCurrent(), err
}

func (l *Lock) single() (string, error) {
	if len(l.specs) != 1 {
		return "", fmt.Errorf("this call needs exactly one lock name, got %d", len(l.specs))
	}
	return l.specs[0].GetName(), nil
}

func holdersOf(holders []*wire.LockHolder) []Contender {
	var all []Contender
	for _, holder := range holders {
		all = append(all, Contender{
			Session: holder.GetSessionId(), Owner: holder.GetOwnerId(), Token: holder.GetToken(),
			Shared: holder.GetMode() == wire.LockMode_LOCK_MODE_SHARED, Permits: holder.GetPermits(),
			Labels: holder.GetLabels(), Since: time.UnixMilli(holder.GetSinceUnixMs()),
		})
	}
	return all
}

// busyError is ErrBusy with the state of the lock that was not granted.
type busyError struct {
	name     string
	obstacle *wire.LockSummary
}

func (e *busyError) Unwrap() error { return ErrBusy }

func (e *busyError) Error() string {
	text := fmt.Sprintf("%v: %s is not free", ErrBusy, e.name)
	if holders := holdersOf(e.obstacle.GetHolders()); len(holders) > 0 {
		return fmt.Sprintf("%s: held by %v", text, holders[0])
	}
	if revoked := holdersOf(e.obstacle.GetRevoked()); len(revoked) > 0 {
		return fmt.Sprintf("%s: waiting for %v to stop", text, revoked[0])
	}
	if e.obstacle.GetDelay() != nil {
		return text + ": a lock delay is in progress"
	}
	return text
}
