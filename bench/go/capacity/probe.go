// The measurement of how long renewals fail after the kill.

package main

import (
	"context"
	"errors"
	"time"
)

// probe is a lease that lasts for the whole run. The clients of the load renew too rarely to show
// when the cluster is back.
type probe struct{ lease string }

func newProbe(ctx context.Context, c *cluster, ttl time.Duration) (probe, error) {
	link := newGateway(c.endpoints(0), 10*time.Second)
	defer link.close()

	lease, err := link.grant(ctx, ttl)
	return probe{lease}, err
}

// await returns once a renewal has succeeded through each running member.
func (p probe) await(ctx context.Context, c *cluster) error {
	members := c.Running()
	return parallel(ctx, len(members), len(members), func(index int) error {
		link := newGateway([]string{members[index].Address()}, 10*time.Second)
		defer link.close()

		for {
			alive, err := link.keepAlive(ctx, p.lease)
			if err == nil && !alive {
				return errors.New("the probe's lease is gone")
			}
			if err == nil || ctx.Err() != nil {
				return err
			}
			_ = sleep(ctx, 10*time.Millisecond)
		}
	})
}
