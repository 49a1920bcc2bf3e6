// Marks on the call stack, by which a function finds the grants of its goroutine. A context cannot
// replace them: Close takes none, and nested code may use an unrelated one. Go reveals the ID of a
// goroutine only in a formatted stack trace, which is too slow for every lock.

package tenure

import (
	"reflect"
	"runtime"
	"sync"
)

// mark is a positive number that is on at most one stack. Each bit is a call of a function below.
type mark uint64

// marks is shared by all clients, as their functions can be nested. Reuse keeps the numbers short.
var marks struct {
	lock sync.Mutex
	last mark
	free []mark
}

func takeMark() mark {
	marks.lock.Lock()
	defer marks.lock.Unlock()

	if last := len(marks.free) - 1; last >= 0 {
		taken := marks.free[last]
		marks.free = marks.free[:last]
		return taken
	}
	marks.last++
	return marks.last
}

// free allows the reuse of a mark. It must not be deferred: after a panic or runtime.Goexit, the frames
// stay on the stack while the deferred functions of all callers run.
func (m mark) free() {
	marks.lock.Lock()
	defer marks.lock.Unlock()
	marks.free = append(marks.free, m)
}

// under calls a function with the mark on the stack, the lowest bit outermost.
func (m mark) under(function func()) {
	switch {
	case m == 1:
		markTop(function)
	case m&1 == 0:
		markZero(m>>1, function)
	default:
		markOne(m>>1, function)
	}
}

//go:noinline
func markTop(function func()) { function() }

//go:noinline
func markZero(rest mark, function func()) { rest.under(function) }

//go:noinline
func markOne(rest mark, function func()) { rest.under(function) }

var topName, zeroName, oneName = nameOf(markTop), nameOf(markZero), nameOf(markOne)

func nameOf(function any) string {
	return runtime.FuncForPC(reflect.ValueOf(function).Pointer()).Name()
}

// marksOnStack returns the marks of this goroutine, the innermost first.
func marksOnStack() (found []mark) {
	callers := make([]uintptr, 64)
	depth := runtime.Callers(0, callers)
	for depth == len(callers) {
		callers = make([]uintptr, 4*depth)
		depth = runtime.Callers(0, callers)
	}

	for _, returnAddress := range callers[:depth] {
		switch last := len(found) - 1; runtime.FuncForPC(returnAddress - 1).Name() {
		case topName:
			found = append(found, 1)
		case zeroName:
			found[last] <<= 1
		case oneName:
			found[last] = found[last]<<1 | 1
		}
	}
	return found
}
