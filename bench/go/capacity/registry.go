// The scenario "registry": many instances that send heartbeats, and one watcher per service.

package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

const (
	fullServices = 200
	// serviceSize is the number of instances per service, and per host.
	serviceSize  = 100
	registryKeys = "/_tenure/registry/"
	// lateID is the instance that joins each service at the end, to show that its watcher still works.
	lateID = "late"
)

// registry has as many hosts as services. Each host runs instances of consecutive services.
type registry struct {
	options
	watchers []*tenure.Resolver
	// rampRevision is the cluster's revision once all instances were registered.
	rampRevision int64
}

func newRegistry(o options) *registry {
	return &registry{options: o, watchers: make([]*tenure.Resolver, o.scaled(fullServices))}
}

func (r *registry) plan() plan {
	services := len(r.watchers)
	return plan{
		description: fmt.Sprintf("%d instances in %d services, %d watchers", services*serviceSize, services, services),
		ttl:         defaultTTL,
		connections: 4 * services,
	}
}

func serviceName(service int) string { return fmt.Sprintf("service-%d", service) }

// instancesOf returns the instances on a host.
func (r *registry) instancesOf(host int) []tenure.Instance {
	var instances []tenure.Instance
	for place := range serviceSize {
		instances = append(instances, tenure.Instance{
			Service: serviceName((host + place) % len(r.watchers)), ID: fmt.Sprintf("i%d-%d", host, place),
			Host: fmt.Sprintf("host-%d.example", host), Port: 8000 + place,
		})
	}
	return instances
}

func (r *registry) rampUp(ctx context.Context, c *cluster) error {
	// The watchers start first, so that they receive every registration as a change.
	err := parallel(ctx, len(r.watchers), concurrency, func(service int) error {
		db, err := c.open(ctx, service)
		if err == nil {
			r.watchers[service], err = db.Resolve(ctx, serviceName(service))
		}
		return err
	})
	if err != nil {
		return err
	}

	err = parallel(ctx, len(r.watchers), concurrency, func(host int) error { return r.register(ctx, c, host) })
	if err != nil {
		return err
	}

	// Any linearizable read tells the revision; this prefix has no keys.
	_, r.rampRevision, err = c.inspector.KV().ListWithRevision(ctx, "/capacity/")
	return err
}

func (r *registry) register(ctx context.Context, c *cluster, host int) error {
	db, err := c.open(ctx, host)
	if err != nil {
		return err
	}

	for _, instance := range r.instancesOf(host) {
		if _, err := db.Register(ctx, instance); err != nil {
			return err
		}
	}
	return nil
}

func (r *registry) verify(ctx context.Context, c *cluster) (losses, error) {
	stored, err := c.list(ctx, registryKeys)
	if err != nil {
		return nil, err
	}

	// An instance that expired and came back has an `alive` key that is younger than its record.
	lost := 0
	expected := map[string][]string{}
	for host := range r.watchers {
		for _, instance := range r.instancesOf(host) {
			record, exists := stored[registryKeys+instance.Service+"/instance/"+instance.ID]
			alive := stored[registryKeys+instance.Service+"/alive/"+instance.ID]
			if !exists || alive.Created != record.Created || record.Created > r.rampRevision {
				lost++
			}
			expected[instance.Service] = append(expected[instance.Service], instance.ID)
		}
	}

	found := losses{{"registrations lost in the cluster", lost}}
	if found.total() > 0 {
		return found, nil
	}
	outdated, err := r.verifyWatchers(ctx, c, expected)
	return append(found, loss{"watchers that did not converge", outdated}), err
}

// verifyWatchers adds an instance to each service, and counts the watchers that do not come to list
// exactly that one and the expected ones.
func (r *registry) verifyWatchers(ctx context.Context, c *cluster, expected map[string][]string) (int, error) {
	err := parallel(ctx, len(r.watchers), concurrency, func(service int) error {
		_, err := c.inspector.Register(ctx, tenure.Instance{Service: serviceName(service), ID: lateID, TTL: time.Hour})
		return err
	})
	if err != nil {
		return 0, err
	}
	for service, ids := range expected {
		expected[service] = slices.Sorted(slices.Values(append(ids, lateID)))
	}

	hasID := func(instance tenure.Instance, id string) bool { return instance.ID == id }
	return converge(ctx, func() (int, error) {
		outdated := 0
		for service, watcher := range r.watchers {
			if !slices.EqualFunc(watcher.All(), expected[serviceName(service)], hasID) {
				outdated++
			}
		}
		return outdated, nil
	})
}
