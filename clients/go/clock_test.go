package tenure

import (
	"testing"
	"time"
)

func TestCombinedClockCountsSuspendAndNeverRunsBackwards(t *testing.T) {
	const second = time.Second
	var clock combinedClock
	for _, step := range []struct {
		name                  string
		monotonic, wall, want time.Duration
	}{
		{"rounding", second, second + 15*time.Millisecond, second},
		{"running", 2 * second, 2 * second, 2 * second},
		{"suspended for 60 s", 3 * second, 63 * second, 63 * second},
		{"wall clock set back", 4 * second, -3600 * second, 64 * second},
		{"suspended for 30 s after that", 5 * second, -3569 * second, 95 * second},
	} {
		if got := clock.advance(step.monotonic, step.wall); got != step.want {
			t.Errorf("%s: got %v, want %v", step.name, got, step.want)
		}
	}
}

func TestEightRenewalsFitBeforeTheDeadlineUnlessTheLinkIsSlow(t *testing.T) {
	for roundTrip, want := range map[time.Duration]int{3 * time.Millisecond: 8, 1500 * time.Millisecond: 3} {
		times := confirmed(15*time.Second, 0, moment(roundTrip))
		attempts := 0
		for sent := times.beatAt(0.5); sent < times.stopAt(); sent = sent.after(times.attempt(sent)) {
			attempts++
		}
		if attempts != want {
			t.Errorf("round trip %v: got %d attempts, want %d", roundTrip, attempts, want)
		}
	}
}

func TestAnchoredClockSavesReadingsButMissesNoSuspend(t *testing.T) {
	const step = time.Millisecond
	var clock anchoredClock
	var fast fastClocks
	var boot moment
	pass := func(running, suspended, wallSet time.Duration) {
		fast.monotonic += running
		fast.wall += running + suspended + wallSet
		boot = boot.after(running + suspended)
	}

	for _, test := range []struct {
		name                        string
		running, suspended, wallSet time.Duration
		// interruption delays a reading of the slow clock.
		interruption time.Duration
		reads        bool
	}{
		{name: "first", reads: true},
		{name: "running", running: step},
		{name: "suspended", running: step, suspended: time.Minute, reads: true},
		{name: "running after that", running: step},
		{name: "briefly suspended", running: step, suspended: step, reads: true},
		{name: "wall clock set back", running: step, wallSet: -time.Hour, reads: true},
		{name: "suspend hidden by the wall clock", running: anchorAgeMax + step, suspended: time.Hour, wallSet: -time.Hour, reads: true},
		{name: "interrupted reading", running: time.Second, interruption: step, reads: true},
		{name: "running after that", running: step, reads: true},
	} {
		pass(test.running, test.suspended, test.wallSet)
		reads := false
		got, _ := clock.read(func() fastClocks { return fast }, func() (moment, bool) {
			reads = true
			pass(test.interruption, 0, 0)
			return boot, true
		})

		if got != boot || reads != test.reads {
			t.Errorf("%s: got %v with a reading %v, want %v and %v", test.name, got, reads, boot, test.reads)
		}
	}
}

func TestAnchoredClockNeverRunsBackwards(t *testing.T) {
	var clock anchoredClock
	read := func(fast, slow time.Duration) moment {
		at, _ := clock.read(func() fastClocks { return fastClocks{fast, fast} }, func() (moment, bool) { return moment(slow), true })
		return at
	}

	// The first anchor is ahead by the tolerance, and the second one is exact.
	read(0, anchorTolerance)
	derived := read(anchorAgeMax, 0)
	if fresh := read(anchorAgeMax+1, anchorAgeMax+1); fresh < derived {
		t.Errorf("got %v after %v", fresh, derived)
	}
}
