package tenure

import (
	"context"
	"iter"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Resolver has the routable instances of a service, and keeps them up to date. While no member
// answers, the instances that were known last remain.
type Resolver struct {
	stop context.CancelFunc
	lock sync.Mutex
	// sorted has the known instances in the order of their IDs. A change replaces the slice.
	sorted  []*Instance
	heard   moment
	changed func()
}

// Resolve finds the instances of a service. It returns once the current ones are known.
func (c *Client) Resolve(ctx context.Context, service string) (*Resolver, error) {
	return c.resolve(ctx, service, func() {})
}

func (c *Client) resolve(ctx context.Context, service string, changed func()) (*Resolver, error) {
	following, stop := context.WithCancel(c.life)
	r := &Resolver{stop: stop, heard: now(), changed: changed}
	first := make(chan error, 1)
	go r.follow(following, c, service, first)
	select {
	case err := <-first:
		if err != nil {
			stop()
			return nil, err
		}
		return r, nil
	case <-ctx.Done():
		stop()
		return nil, context.Cause(ctx)
	}
}

// All returns all instances, ordered by ID.
func (r *Resolver) All() []Instance {
	sorted := r.instances()
	all := slices.Grow([]Instance(nil), len(sorted))
	for _, instance := range sorted {
		all = append(all, *instance)
	}
	return all
}

// instances returns the current list, which must not be changed.
func (r *Resolver) instances() []*Instance {
	r.lock.Lock()
	defer r.lock.Unlock()
	return r.sorted
}

// Age returns how long ago the registry was last heard. It sends a sign of life every ten seconds.
func (r *Resolver) Age() time.Duration {
	r.lock.Lock()
	defer r.lock.Unlock()
	return time.Duration(now() - r.heard)
}

// Pick returns a random instance by weight, and false if there is none. Instances with weight 0 are
// picked only if all have it.
func (r *Resolver) Pick() (picked Instance, ok bool) {
	var sum uint64
	for instance, weight := range trafficShares(r.instances()) {
		sum += weight
		if rand.Uint64N(sum) < weight {
			picked = *instance
		}
	}
	return picked, sum > 0
}

// trafficShares yields the instances that receive traffic, each with its positive weight.
func trafficShares(routable []*Instance) iter.Seq2[*Instance, uint64] {
	hasWeights := slices.ContainsFunc(routable, func(instance *Instance) bool { return instance.Weight > 0 })

	return func(yield func(*Instance, uint64) bool) {
		for _, instance := range routable {
			if hasWeights && instance.Weight == 0 {
				continue
			}
			if !yield(instance, uint64(max(instance.Weight, 1))) {
				return
			}
		}
	}
}

// Close stops following the registry.
func (r *Resolver) Close() { r.stop() }

// follow starts every stream with a snapshot. A revision to resume from could belong to a history
// that the cluster has lost.
func (r *Resolver) follow(ctx context.Context, c *Client, service string, first chan<- error) {
	var snapshot []*Instance
	request := func() (proto.Message, error) {
		snapshot = nil
		return &wire.WatchInstancesRequest{
			Services: &wire.ServiceRange{Which: &wire.ServiceRange_Service{Service: service}},
			Selector: &wire.InstanceSelector{Routable: true},
		}, nil
	}

	handle := func(told *wire.WatchInstancesResponse) error {
		switch event := told.GetEvent().(type) {
		case *wire.WatchInstancesResponse_Reset_:
			snapshot = nil
			return nil
		case *wire.WatchInstancesResponse_SnapshotPart_:
			snapshot = upsert(snapshot, event.SnapshotPart.GetInstances())
			return nil
		case *wire.WatchInstancesResponse_SnapshotEnd_:
			r.update(snapshot)
			snapshot = nil
		case *wire.WatchInstancesResponse_Delta_:
			r.update(applyDelta(r.instances(), event.Delta))
		case *wire.WatchInstancesResponse_Bookmark_:
			r.update(r.instances())
		default:
			return nil
		}
		r.changed()
		offer(first, nil)
		return nil
	}

	// A refusal ends Resolve, but not a resolver in use: a permission, for example, may come back.
	events := stream[wire.WatchInstancesResponse]{
		method: "/tenure.v1.Registry/Watch", request: request, handle: handle, restart: func() {},
	}
	for {
		events.cluster = c.pin.get()
		err := events.follow(ctx, c)
		offer(first, err)
		if !sleep(ctx, c.idleInterval) {
			return
		}
		c.log(slog.LevelWarn, "cannot watch the service; its instances may be outdated", "service", service, "error", err)
	}
}

// update replaces the known instances, and records that the registry was heard.
func (r *Resolver) update(sorted []*Instance) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.sorted, r.heard = sorted, now()
}

// applyDelta returns a changed copy of a sorted list.
func applyDelta(sorted []*Instance, delta *wire.WatchInstancesResponse_Delta) []*Instance {
	changed := make([]*Instance, 0, len(sorted)+len(delta.GetUpserts()))
	changed = upsert(append(changed, sorted...), delta.GetUpserts())

	for _, removal := range delta.GetRemovals() {
		if index, isKnown := slices.BinarySearchFunc(changed, removal.GetId(), compareID); isKnown {
			changed = slices.Delete(changed, index, index+1)
		}
	}
	return changed
}

func compareID(instance *Instance, id string) int { return strings.Compare(instance.ID, id) }

// upsert adds instances to a sorted list, in place.
func upsert(sorted []*Instance, instances []*wire.Instance) []*Instance {
	for _, instance := range instances {
		own := instance.GetRegistration()
		found := &Instance{
			Service: own.GetService(), ID: own.GetId(), Labels: own.GetLabels(), Zone: own.GetZone(),
			Version: own.GetVersion(), Weight: instance.GetWeight(),
			TTL: time.Duration(own.GetTtlS()) * time.Second,
		}
		if len(own.GetEndpoints()) > 0 {
			found.Host, found.Port = own.GetEndpoints()[0].GetHost(), int(own.GetEndpoints()[0].GetPort())
		}

		if index, isKnown := slices.BinarySearchFunc(sorted, found.ID, compareID); isKnown {
			sorted[index] = found
		} else {
			sorted = slices.Insert(sorted, index, found)
		}
	}
	return sorted
}
