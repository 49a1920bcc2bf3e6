// A host's agent, which sends the heartbeats of all its instances in one request.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

// batchMax is the server's limit for the heartbeats in one request.
const batchMax = 10_000

type heartbeat struct {
	Service     string `json:"service"`
	ID          string `json:"id"`
	Incarnation int    `json:"incarnation"`
	Health      string `json:"health"`
}

type agent struct {
	scenario *registry
	left     *margin
	link     *gateway

	batch []heartbeat
	// renewed is when the last confirmed batch was sent.
	renewed time.Time
}

// start registers the instances, and leaves the agent running.
func (a *agent) start(ctx context.Context, instances []tenure.Instance) error {
	context.AfterFunc(ctx, a.link.close)
	interval := a.scenario.interval
	a.renewed = time.Now()

	for _, instance := range instances {
		if err := a.register(ctx, instance); err != nil {
			return err
		}
		if time.Since(a.renewed) > interval {
			a.beat(ctx)
		}
	}

	// The agents' heartbeats are spread over the interval. One that has failed is repeated soon.
	go func() {
		next := time.Now().Add(rand.N(max(interval-time.Since(a.renewed), 1)))
		for sleep(ctx, max(time.Until(next), retryPause)) == nil {
			a.beat(ctx)
			next = a.renewed.Add(interval)
		}
	}()
	return nil
}

func (a *agent) register(ctx context.Context, instance tenure.Instance) error {
	registration := object{
		"service": instance.Service, "id": instance.ID, "incarnation": 1,
		"endpoints": []object{{"host": instance.Host, "port": instance.Port}},
	}
	var response struct{ Outcome string }
	if err := a.link.call(ctx, "/v1/registry/register", object{"registration": registration}, &response); err != nil {
		return err
	}
	if response.Outcome != "REGISTERED" {
		return fmt.Errorf("cannot register %s of %s: %s", instance.ID, instance.Service, response.Outcome)
	}

	a.batch = append(a.batch, heartbeat{instance.Service, instance.ID, 1, "HEALTH_PASSING"})
	return nil
}

// beat sends the batch, and advances renewed if a member has answered.
func (a *agent) beat(ctx context.Context) {
	sent := time.Now()
	var response struct{ Results []struct{ Outcome string } }
	err := a.link.call(ctx, "/v1/registry/beat", object{"heartbeats": a.batch}, &response)
	a.left.note(defaultTTL - time.Since(a.renewed))
	if err != nil {
		return
	}
	a.renewed = sent

	rejected := len(a.batch)
	for _, result := range response.Results {
		if result.Outcome == "ALIVE" {
			rejected--
		}
	}
	a.scenario.rejected.Add(int64(rejected))
}
