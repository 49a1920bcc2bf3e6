package tenure

import "golang.org/x/sys/unix"

// clockID names a clock that runs during suspend. The one behind time.Since stops on macOS.
const clockID = unix.CLOCK_MONOTONIC
