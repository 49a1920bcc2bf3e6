package tenure

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/resolver"
	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Resolver has the routable instances of a service, and keeps them up to date. While no member
// answers, the instances that were known last remain.
type Resolver struct {
	stop  context.CancelFunc
	lock  sync.Mutex
	known map[string]Instance
	// sorted caches the known instances in the order of their IDs. It is nil after a change.
	sorted  []Instance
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
func (r *Resolver) All() []Instance { return slices.Clone(r.instances()) }

// instances returns the cached list, which must not be changed.
func (r *Resolver) instances() []Instance {
	r.lock.Lock()
	defer r.lock.Unlock()

	if r.sorted == nil {
		for _, id := range slices.Sorted(maps.Keys(r.known)) {
			r.sorted = append(r.sorted, r.known[id])
		}
	}
	return r.sorted
}

// Age returns how long ago the registry was last heard. It sends a sign of life every ten seconds.
func (r *Resolver) Age() time.Duration {
	r.lock.Lock()
	defer r.lock.Unlock()
	return time.Duration(now() - r.heard)
}

// Pick returns a random instance by weight, and false if there is none.
func (r *Resolver) Pick() (Instance, bool) {
	all := r.instances()
	sum := 0
	for _, instance := range all {
		sum += int(instance.Weight)
	}
	if sum == 0 {
		return Instance{}, false
	}
	drawn := rand.IntN(sum)
	for _, instance := range all {
		if drawn -= int(instance.Weight); drawn < 0 {
			return instance, true
		}
	}
	return Instance{}, false
}

// Close stops following the registry.
func (r *Resolver) Close() { r.stop() }

func (r *Resolver) follow(ctx context.Context, c *Client, service string, first chan<- error) {
	var after int64
	var snapshot map[string]Instance
	request := func() (proto.Message, error) {
		snapshot = map[string]Instance{}
		return &wire.WatchInstancesRequest{
			Services:      &wire.ServiceRange{Which: &wire.ServiceRange_Service{Service: service}},
			Selector:      &wire.InstanceSelector{Routable: true},
			AfterRevision: after,
		}, nil
	}

	handle := func(told *wire.WatchInstancesResponse) error {
		switch event := told.GetEvent().(type) {
		case *wire.WatchInstancesResponse_Reset_:
			snapshot = map[string]Instance{}
			return nil
		case *wire.WatchInstancesResponse_SnapshotPart_:
			add(snapshot, event.SnapshotPart.GetInstances())
			return nil
		case *wire.WatchInstancesResponse_SnapshotEnd_:
			r.update(func() { r.known = snapshot })
			after, snapshot = event.SnapshotEnd.GetRevision(), nil
		case *wire.WatchInstancesResponse_Delta_:
			r.update(func() {
				add(r.known, event.Delta.GetUpserts())
				for _, removal := range event.Delta.GetRemovals() {
					delete(r.known, removal.GetId())
				}
			})
			after = event.Delta.GetRevision()
		case *wire.WatchInstancesResponse_Bookmark_:
			r.update(func() {})
			after = event.Bookmark.GetRevision()
		default:
			return nil
		}
		r.changed()
		offer(first, nil)
		return nil
	}

	// A refusal ends Resolve, but not a resolver in use: a permission, for example, may come back.
	events := stream[wire.WatchInstancesResponse]{
		method: "/tenure.v1.Registry/Watch", request: request, handle: handle, restart: func() { after = 0 },
	}
	for {
		events.cluster = c.pin.get()
		err := events.follow(ctx, c)
		offer(first, err)
		if !sleep(ctx, c.idleInterval) {
			return
		}
		c.log(slog.LevelWarn, "cannot watch the service; its instances may be outdated", "service", service, "error", err)
		after = 0
	}
}

// update changes the known instances in place, and records that the registry was heard.
func (r *Resolver) update(change func()) {
	r.lock.Lock()
	defer r.lock.Unlock()

	change()
	r.sorted, r.heard = nil, now()
}

func add(known map[string]Instance, instances []*wire.Instance) {
	for _, instance := range instances {
		own := instance.GetRegistration()
		found := Instance{
			Service: own.GetService(), ID: own.GetId(), Labels: own.GetLabels(), Zone: own.GetZone(),
			Version: own.GetVersion(), Weight: instance.GetWeight(),
			TTL: time.Duration(own.GetTtlS()) * time.Second,
		}
		if len(own.GetEndpoints()) > 0 {
			found.Host, found.Port = own.GetEndpoints()[0].GetHost(), int(own.GetEndpoints()[0].GetPort())
		}
		known[own.GetId()] = found
	}
}

// Resolver lets gRPC find services: grpc.NewClient("tenure:///web", grpc.WithResolvers(db.Resolver())).
func (c *Client) Resolver() resolver.Builder { return builder{c} }

type builder struct{ client *Client }

func (b builder) Scheme() string { return "tenure" }

func (b builder) Build(target resolver.Target, connection resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	service := strings.TrimPrefix(target.URL.Path, "/")
	if service == "" {
		return nil, errors.New("the target names no service; write tenure:///SERVICE")
	}
	ctx, stop := context.WithCancel(b.client.life)
	go func() {
		changed := make(chan struct{}, 1)
		notify := func() { offer(changed, struct{}{}) }
		found, err := b.client.resolve(ctx, service, notify)
		for err != nil {
			// gRPC builds no other resolver after an error, and a permission may be granted later.
			connection.ReportError(err)
			if !sleep(ctx, b.client.idleInterval) {
				return
			}
			found, err = b.client.resolve(ctx, service, notify)
		}
		defer found.Close()
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			}
			var state resolver.State
			for _, instance := range found.All() {
				address := net.JoinHostPort(instance.Host, strconv.Itoa(instance.Port))
				state.Endpoints = append(state.Endpoints, resolver.Endpoint{Addresses: []resolver.Address{{Addr: address}}})
			}
			// gRPC tells of an empty state by itself.
			_ = connection.UpdateState(state)
		}
	}()
	return closing(stop), nil
}

// closing is a resolver that sends updates by itself.
type closing context.CancelFunc

func (c closing) ResolveNow(resolver.ResolveNowOptions) {}

func (c closing) Close() { c() }
