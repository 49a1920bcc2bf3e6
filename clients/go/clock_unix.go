//go:build linux || darwin

package tenure

import (
	"golang.org/x/sys/unix"

	"example.org/tenure.git/clients/go/internal/skip"
)

var bootClock anchoredClock

// now returns the time since this machine's start, with the time that it was suspended. A lease on
// the server expires while a laptop is closed, so deadlines must pass too.
func now() moment {
	at, ok := bootClock.read(sample, readBootClock)
	if !ok {
		return sinceStart()
	}
	return at.after(skip.Total())
}

func readBootClock() (moment, bool) {
	var time unix.Timespec
	err := unix.ClockGettime(clockID, &time)
	return moment(time.Nano()), err == nil
}
