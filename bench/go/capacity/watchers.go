// The scenario "watchers": one large service with many watchers, during a rolling deployment.

package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

const (
	fullWatchers  = 3_000
	fullInstances = 5_000
	fullDeployed  = 100
	fleetService  = "fleet"

	// A bystander renews a short lease often, so that it notices each delay.
	bystanderTTL      = 5 * time.Second
	bystanderInterval = 100 * time.Millisecond
)

type watchers struct {
	options
	streams  []instanceWatch
	deployed chan error

	hasLostLease atomic.Bool
}

func newWatchers(o options) *watchers {
	return &watchers{options: o, streams: make([]instanceWatch, o.scaled(fullWatchers)), deployed: make(chan error, 1)}
}

func (w *watchers) plan() plan {
	return plan{
		description: fmt.Sprintf("%d watchers of %d instances, of which %d are replaced",
			len(w.streams), w.scaled(fullInstances), w.scaled(fullDeployed)),
		ttl:         bystanderTTL,
		connections: len(w.streams) + concurrency,
	}
}

func (w *watchers) rampUp(ctx context.Context, c *cluster) error {
	if err := populate(ctx, c.endpoints(0), fleetService, w.scaled(fullInstances)); err != nil {
		return err
	}
	if err := w.startBystander(ctx, c); err != nil {
		return err
	}

	err := parallel(ctx, len(w.streams), concurrency, func(index int) error {
		return w.streams[index].start(ctx, c.endpoints(index), fleetService)
	})
	if err == nil {
		go func() { w.deployed <- w.deploy(ctx, c) }()
	}
	return err
}

// startBystander renews a lease until the context ends.
func (w *watchers) startBystander(ctx context.Context, c *cluster) error {
	link := newGateway(c.endpoints(0), 3*bystanderTTL)
	context.AfterFunc(ctx, link.close)
	lease, err := link.grant(ctx, bystanderTTL)
	if err != nil {
		return err
	}

	go func() {
		for sleep(ctx, bystanderInterval) == nil {
			isAlive, err := link.keepAlive(ctx, lease)
			if err != nil || !isAlive {
				w.hasLostLease.Store(true)
				return
			}
		}
	}()
	return nil
}

// deploy replaces instances one by one, at a pace at which the kill falls into the deployment.
func (w *watchers) deploy(ctx context.Context, c *cluster) error {
	link := newGateway(c.endpoints(1), time.Minute)
	defer link.close()

	count := w.scaled(fullDeployed)
	for old := range count {
		if err := registerNumber(ctx, link, fleetService, w.scaled(fullInstances)+old); err != nil {
			return err
		}
		removal := object{"service": fleetService, "id": instanceID(old), "incarnation": 1}
		if err := link.call(ctx, "/v1/registry/deregister", removal, nil); err != nil {
			return err
		}
		if err := sleep(ctx, 3*w.steady/2/time.Duration(count)); err != nil {
			return err
		}
	}
	return nil
}

func (w *watchers) verify(ctx context.Context, c *cluster) (losses, error) {
	if err := <-w.deployed; err != nil {
		return nil, fmt.Errorf("deployment: %w", err)
	}
	stored, err := c.list(ctx, registryKeys+fleetService+"/tombstone/")
	if err != nil {
		return nil, err
	}

	// The last removal has left the latest tombstone.
	var last int64
	for _, tombstone := range stored {
		last = max(last, tombstone.Revision)
	}
	outdated, err := converge(ctx, func() (int, error) {
		count := 0
		for index := range w.streams {
			if w.streams[index].revision.Load() < last {
				count++
			}
		}
		return count, nil
	})

	lostLeases := 0
	if w.hasLostLease.Load() {
		lostLeases = 1
	}
	return losses{{"leases lost by the bystander", lostLeases}, {"watchers that did not converge", outdated}}, err
}

// populate registers instances that need no heartbeats during a run.
func populate(ctx context.Context, endpoints []string, service string, count int) error {
	return parallel(ctx, concurrency, concurrency, func(first int) error {
		link := newGateway(endpoints, time.Minute)
		defer link.close()

		for number := first; number < count; number += concurrency {
			if err := registerNumber(ctx, link, service, number); err != nil {
				return err
			}
		}
		return nil
	})
}

func instanceID(number int) string { return fmt.Sprintf("node-%05d", number) }

func registerNumber(ctx context.Context, link *gateway, service string, number int) error {
	registration := object{
		"service": service, "id": instanceID(number), "incarnation": 1, "ttl_s": 3_600,
		"endpoints": []object{{"host": fmt.Sprintf("127.1.%d.%d", number/250, 1+number%250), "port": 8080}},
	}
	return link.call(ctx, "/v1/registry/register", object{"registration": registration}, nil)
}
