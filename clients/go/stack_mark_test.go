package tenure

import (
	"slices"
	"testing"
)

func TestMarksAreReadFromDeepStacksOfTheirOwnGoroutine(t *testing.T) {
	var nest func(outer []mark)
	nest = func(outer []mark) {
		if got := marksOnStack(); !slices.Equal(got, outer) {
			t.Fatalf("got %v, want %v", got, outer)
		}
		if id := mark(len(outer) + 1); id < 70 {
			id.under(func() { nest(append([]mark{id}, outer...)) })
			return
		}

		elsewhere := make(chan []mark)
		go func() { elsewhere <- marksOnStack() }()
		if got := <-elsewhere; got != nil {
			t.Errorf("another goroutine has the marks %v", got)
		}
	}
	nest(nil)
}
