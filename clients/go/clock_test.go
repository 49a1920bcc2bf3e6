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
