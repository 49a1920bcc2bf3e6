package tenure

import (
	"context"
	"log/slog"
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

// At returns the settings for a machine whose wall clock now shows this time.
func (o Once) At(now time.Time) Once { return o.Shifted(now.Sub(o.now())) }

// SlotAt returns the slot that the settings select for a trigger.
func (o Once) SlotAt(trigger time.Time) (start, end time.Time, err error) { return o.slotAt(trigger) }

// Warn adds a line to the log of the client.
func (c *Client) Warn(message string) { c.log(slog.LevelWarn, message) }
