package tenure

import "runtime"

// panicDepthMax is the number of callers among which a panic is looked for.
const panicDepthMax = 64

// isPanicking reports whether the caller is a deferred function that a panic runs, directly or not.
// Unlike recover, it leaves the panic alone, and works at any depth.
func isPanicking() bool {
	var callers [panicDepthMax]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(1, callers[:])])
	for {
		frame, more := frames.Next()
		if frame.Function == "runtime.gopanic" {
			return true
		}
		if !more {
			return false
		}
	}
}
