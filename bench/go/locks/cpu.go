// CPU time of processes.

package main

import (
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// usage is the user and system CPU time of both sides.
type usage struct {
	servers time.Duration
	clients time.Duration
}

func readUsage(c *cluster) (usage, error) {
	servers, err := c.cpuTime()
	if err != nil {
		return usage{}, err
	}

	clients, err := processCPUTime(os.Getpid())
	return usage{servers: servers, clients: clients}, err
}

// processCPUTime reads the CPU clock of a process, which is finer than the ticks in /proc.
func processCPUTime(pid int) (time.Duration, error) {
	// This is the clock ID that clock_getcpuclockid(3) returns on Linux.
	clock := int32(^pid<<3 | 2)

	var used unix.Timespec
	if err := unix.ClockGettime(clock, &used); err != nil {
		return 0, fmt.Errorf("cannot read the CPU time of process %d: %w", pid, err)
	}
	return time.Duration(used.Nano()), nil
}
