package tenure

import "golang.org/x/sys/unix"

// clockID names a clock that runs during suspend. CLOCK_MONOTONIC stops on Linux.
const clockID = unix.CLOCK_BOOTTIME
