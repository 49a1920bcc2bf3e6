package tenure

import (
	"cmp"
	"context"
	"iter"
	"log/slog"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Resolver has the routable instances of a service, and keeps them up to date. While no member
// answers, the instances that were known last remain. It has none once its client is closed.
type Resolver struct {
	*view
	close func()
}

// The limits of the watches that no resolver uses. They outlast an outage for callers that resolve for each
// request.
const (
	idleViewsMax    = 64
	idleViewTimeout = 10 * time.Minute
)

// view is what one watch of a service has delivered.
type view struct {
	life context.Context
	stop context.CancelFunc
	// known is closed after the first snapshot, or after the failure that has prevented it.
	known   chan struct{}
	failure error
	// giveUp ends the wait for that.
	giveUp moment
	// users counts the resolvers that are not closed. Without any, expiry ends the watch. The client's lock
	// guards both.
	users  int
	expiry *time.Timer

	lock sync.Mutex
	// sorted has the known instances in the order of their IDs. A change replaces the slice.
	sorted []*Instance
	// shares belongs to sorted. It is nil until a pick needs it.
	shares  *shares
	heard   moment
	changed func()
}

// shares has the instances that receive traffic, and the running total of their weights.
type shares struct {
	receivers []*Instance
	sums      []uint64
}

// Resolve finds the instances of a service. It returns once they are known or, in an outage that outlasts
// the client's timeout, with none until they are. The client shares one watch for each service, and keeps it
// for some minutes after the last Close, so Resolve may be called for each request.
func (c *Client) Resolve(ctx context.Context, service string) (*Resolver, error) {
	v := c.useView(service)
	resolver := &Resolver{v, sync.OnceFunc(func() { c.releaseView(service, v) })}
	runtime.AddCleanup(resolver, func(release func()) { release() }, resolver.close)

	err := context.Cause(c.life)
	if err == nil && !isClosed(v.known) && v.giveUp.until() > 0 && !await(ctx, v.known, v.giveUp.until()) {
		if err = context.Cause(ctx); err == nil {
			c.log(slog.LevelWarn, "cannot resolve the service yet, so it has no instances", "service", service)
		}
	}
	if err = cmp.Or(err, v.refusal()); err != nil {
		resolver.Close()
		return nil, err
	}
	return resolver, nil
}

// useView returns the service's watch, which lasts at least until releaseView.
func (c *Client) useView(service string) *view {
	c.lock.Lock()
	defer c.lock.Unlock()

	v := c.views[service]
	if v == nil || v.refusal() != nil {
		if v != nil && v.users == 0 {
			c.dropIdleView(service)
		}
		v = c.watchService(service, func() {})
		c.views[service] = v
	}
	if v.users++; v.expiry != nil {
		v.expiry.Stop()
		v.expiry = nil
	}
	c.idleServices = slices.DeleteFunc(c.idleServices, func(idle string) bool { return idle == service })
	return v
}

func (c *Client) releaseView(service string, v *view) {
	c.lock.Lock()
	defer c.lock.Unlock()
	if v.users--; v.users > 0 {
		return
	}
	if c.views[service] != v {
		v.stop()
		return
	}

	var expiry *time.Timer
	expiry = time.AfterFunc(idleViewTimeout, func() {
		c.lock.Lock()
		defer c.lock.Unlock()
		if v.expiry == expiry {
			c.dropIdleView(service)
		}
	})
	v.expiry = expiry
	if c.idleServices = append(c.idleServices, service); len(c.idleServices) > idleViewsMax {
		c.dropIdleView(c.idleServices[0])
	}
}

// dropIdleView ends a watch that no resolver uses. The lock must be held.
func (c *Client) dropIdleView(service string) {
	v := c.views[service]
	v.expiry.Stop()
	v.expiry = nil
	v.stop()
	delete(c.views, service)
	c.idleServices = slices.DeleteFunc(c.idleServices, func(idle string) bool { return idle == service })
}

func (c *Client) watchService(service string, changed func()) *view {
	v := &view{known: make(chan struct{}), giveUp: fromNow(c.timeout), heard: now(), changed: changed}
	v.life, v.stop = context.WithCancel(c.life)
	go v.follow(v.life, c, service)
	return v
}

// refusal returns the failure that has prevented the first snapshot, if there is one.
func (v *view) refusal() error {
	if !isClosed(v.known) {
		return nil
	}
	return v.failure
}

// await waits for the first snapshot.
func (v *view) await(ctx context.Context) error {
	select {
	case <-v.known:
		return v.failure
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// All returns the instances that receive traffic, ordered by ID. Weight 0 counts only if all have it.
func (r *Resolver) All() []Instance {
	if r.life.Err() != nil {
		return nil
	}

	sorted := r.currentShares().receivers
	all := slices.Grow([]Instance(nil), len(sorted))
	for _, instance := range sorted {
		all = append(all, *instance)
	}
	return all
}

// instances returns the current list, which must not be changed.
func (v *view) instances() []*Instance {
	v.lock.Lock()
	defer v.lock.Unlock()
	return v.sorted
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
	current := r.currentShares()
	if len(current.sums) == 0 || r.life.Err() != nil {
		return Instance{}, false
	}

	point := rand.Uint64N(current.sums[len(current.sums)-1])
	index, _ := slices.BinarySearch(current.sums, point+1)
	return *current.receivers[index], true
}

// currentShares returns the shares of the current list, which must not be changed.
func (v *view) currentShares() *shares {
	v.lock.Lock()
	defer v.lock.Unlock()

	if v.shares == nil {
		v.shares = &shares{}
		var sum uint64
		for instance, weight := range trafficShares(v.sorted) {
			sum += weight
			v.shares.receivers = append(v.shares.receivers, instance)
			v.shares.sums = append(v.shares.sums, sum)
		}
	}
	return v.shares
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

// Close gives the resolver up. That ends nothing that another resolver needs.
func (r *Resolver) Close() { r.close() }

// follow starts every stream with a snapshot. A revision to resume from could belong to a history
// that the cluster has lost.
func (v *view) follow(ctx context.Context, c *Client, service string) {
	var first sync.Once
	settle := func(failure error) {
		first.Do(func() {
			v.failure = failure
			close(v.known)
		})
	}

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
			v.update(snapshot)
			snapshot = nil
		case *wire.WatchInstancesResponse_Delta_:
			v.update(applyDelta(v.instances(), event.Delta))
		case *wire.WatchInstancesResponse_Bookmark_:
			v.update(v.instances())
		default:
			return nil
		}
		v.changed()
		settle(nil)
		return nil
	}

	// An unrelated cluster lacks the instances that have not followed it yet.
	awaitRefill := func() {
		if len(v.instances()) > 0 {
			sleep(ctx, c.pin.get().refilledAt.until())
		}
	}

	// A refusal ends Resolve, but not a resolver in use: a permission, for example, may come back.
	events := stream[wire.WatchInstancesResponse]{
		method: "/tenure.v1.Registry/Watch", request: request, handle: handle, restart: awaitRefill,
	}
	for {
		events.cluster = c.pin.get()
		awaitRefill()
		err := events.follow(ctx, c)
		settle(err)
		if v.failure != nil || !sleep(ctx, c.idleInterval) {
			return
		}
		c.log(slog.LevelWarn, "cannot watch the service; its instances may be outdated", "service", service, "error", err)
	}
}

// update replaces the known instances, and records that the registry was heard.
func (v *view) update(sorted []*Instance) {
	v.lock.Lock()
	defer v.lock.Unlock()
	v.sorted, v.shares, v.heard = sorted, nil, now()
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
			Version: own.GetVersion(), Weight: instance.GetWeight(), Standby: instance.GetWeight() == 0,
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
