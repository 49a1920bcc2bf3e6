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
