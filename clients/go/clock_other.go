//go:build !linux && !darwin

package tenure

// now returns the time since this program's start.
func now() moment { return sinceStart() }
