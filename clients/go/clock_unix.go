//go:build linux || darwin

package tenure

import (
	"golang.org/x/sys/unix"

	"example.org/tenure.git/clients/go/internal/skip"
)

// now returns the time since this machine's start, with the time that it was suspended. A lease on
// the server expires while a laptop is closed, so deadlines must pass too.
func now() moment {
	var time unix.Timespec
	if unix.ClockGettime(clockID, &time) != nil {
		return sinceStart()
	}
	return moment(time.Nano()).after(skip.Total())
}
