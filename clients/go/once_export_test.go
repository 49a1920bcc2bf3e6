package tenure

import "time"

// Shifted returns the settings for a machine whose wall clock is ahead by this time.
func (o Once) Shifted(shift time.Duration) Once {
	o.shift = shift
	return o
}

// Encode returns the stored form of a run.
func (r Run) Encode() string { return r.encode() }
