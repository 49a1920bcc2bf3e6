package tenure

import (
	"context"
	"time"
)

// Shifted returns the settings for a machine whose wall clock is ahead by this time.
func (o Once) Shifted(shift time.Duration) Once {
	o.shift = shift
	return o
}

// IsUnderGrant reports whether a context belongs to a function that runs under a grant of this client.
func (c *Client) IsUnderGrant(ctx context.Context) bool { return ctx.Value(enclosingKey{c}) != nil }

// Encode returns the stored form of a run.
func (r Run) Encode() string { return r.encode() }
