// Saves most system calls for the clock that counts suspend. A lock reads it seven times.

package tenure

import (
	"sync/atomic"
	"time"
)

const (
	// anchorTolerance is the most by which a derived time may be wrong. Deadlines have a margin of 200 ms.
	anchorTolerance = 50 * time.Microsecond
	// anchorAgeMax is the longest time for which one reading is used.
	anchorAgeMax = 10 * time.Millisecond
)

// anchoredClock derives the time from a recent reading of a slow clock, and from Go's monotonic clock. A
// suspend stops only the latter, so it shows as a lead of the wall clock, and causes a new reading.
type anchoredClock struct {
	anchor atomic.Pointer[anchor]
	// latest is the greatest time that was returned.
	latest atomic.Int64
}

// anchor is a reading of the slow clock, with the fast ones at that time.
type anchor struct {
	at moment
	fastClocks
}

// fastClocks says how far the clocks that need no system call have moved since this program's start.
type fastClocks struct{ monotonic, wall time.Duration }

func sample() fastClocks {
	current := time.Now()
	return fastClocks{monotonic: current.Sub(start), wall: time.Duration(current.UnixNano() - start.UnixNano())}
}

// since returns the time that has passed, and false if the two clocks disagree about it.
func (f fastClocks) since(earlier fastClocks) (time.Duration, bool) {
	passed := f.monotonic - earlier.monotonic
	return passed, passed >= 0 && (f.wall-earlier.wall-passed).Abs() <= anchorTolerance
}

// read returns the time of the slow clock, and false if that has failed.
func (c *anchoredClock) read(fast func() fastClocks, slow func() (moment, bool)) (moment, bool) {
	last := c.anchor.Load()
	before := fast()
	if last != nil {
		if passed, agree := before.since(last.fastClocks); agree && passed <= anchorAgeMax {
			return c.advance(last.at.after(passed)), true
		}
	}

	// A reading that was interrupted belongs to an unknown time of the fast clocks.
	at, ok := slow()
	if took, agree := fast().since(before); ok && agree && took <= anchorTolerance {
		c.anchor.Store(&anchor{at: at, fastClocks: before})
	}
	return c.advance(at), ok
}

// advance returns a time or, if that is greater, the latest one. A wait that is over must not start again
// because two anchors have different errors.
func (c *anchoredClock) advance(to moment) moment {
	for {
		latest := c.latest.Load()
		if int64(to) <= latest || c.latest.CompareAndSwap(latest, int64(to)) {
			return max(to, moment(latest))
		}
	}
}
