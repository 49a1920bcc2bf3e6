// CPU time of processes.

package servers

import (
	"fmt"
	"time"

	"golang.org/x/sys/unix"
)

// CPUTime reads the CPU clock of a process, which is finer than the ticks in /proc.
func CPUTime(pid int) (time.Duration, error) {
	// This is the clock ID that clock_getcpuclockid(3) returns on Linux.
	clock := int32(^pid<<3 | 2)

	var used unix.Timespec
	if err := unix.ClockGettime(clock, &used); err != nil {
		return 0, fmt.Errorf("cannot read the CPU time of process %d: %w", pid, err)
	}
	return time.Duration(used.Nano()), nil
}
