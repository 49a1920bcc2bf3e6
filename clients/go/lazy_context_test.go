package tenure

import (
	"context"
	"errors"
	"testing"
	"time"
)

type testKey struct{}

// contextSteps act on a context and its parent.
var contextSteps = map[rune]func(ctx context.Context, cancel, cancelParent context.CancelCauseFunc){
	'c': func(_ context.Context, cancel, _ context.CancelCauseFunc) { cancel(errSilent) },
	'n': func(_ context.Context, cancel, _ context.CancelCauseFunc) { cancel(nil) },
	'p': func(_ context.Context, _, cancelParent context.CancelCauseFunc) { cancelParent(errMoved) },
	'd': func(ctx context.Context, _, _ context.CancelCauseFunc) { ctx.Done() },
	'v': func(ctx context.Context, _, _ context.CancelCauseFunc) { ctx.Value(testKey{}) },
	'-': func(context.Context, context.CancelCauseFunc, context.CancelCauseFunc) {},
}

func TestLazyContextBehavesLikeAStandardOneInEveryOrder(t *testing.T) {
	orders := []string{""}
	for range 4 {
		var longer []string
		for _, order := range orders {
			for step := range contextSteps {
				longer = append(longer, order+string(step))
			}
		}
		orders = longer
	}

	for _, deadline := range []time.Time{time.Now().Add(time.Hour), time.Now().Add(-time.Hour)} {
		base, stop := context.WithDeadline(context.WithValue(t.Context(), testKey{}, "value"), deadline)
		defer stop()

		for _, order := range orders {
			parent, cancelParent := context.WithCancelCause(base)
			want, cancel := context.WithCancelCause(parent)
			lazy := &lazyContext{parent: parent}
			for _, step := range order {
				contextSteps[step](want, cancel, cancelParent)
				contextSteps[step](lazy, lazy.cancel, cancelParent)
			}

			// The first observations expand nothing.
			due, _ := lazy.Deadline()
			got := [...]any{lazy.Err(), lazy.cause(), due, context.Cause(lazy), lazy.Value(testKey{}), isClosed(lazy.Done()), lazy.Err()}
			expected := [...]any{want.Err(), context.Cause(want), deadline, context.Cause(want), "value", want.Err() != nil, want.Err()}
			if got != expected {
				t.Fatalf("after %s: got %v, want %v", order, got, expected)
			}
			cancel(nil)
			cancelParent(nil)
		}
	}
}

func TestChildOfALazyContextEndsWithIt(t *testing.T) {
	lazy := &lazyContext{parent: t.Context()}
	child, cancel := context.WithCancel(lazy)
	defer cancel()

	lazy.cancel(errSilent)
	if !errors.Is(context.Cause(child), errSilent) {
		t.Fatalf("got %v", context.Cause(child))
	}
}

func TestEveryWaitEndsWithALazyContextOrItsParent(t *testing.T) {
	for round := range 200 {
		parent, cancelParent := context.WithCancel(t.Context())
		lazy := &lazyContext{parent: parent}
		returned := make(chan struct{}, 2)
		for range cap(returned) {
			go func() {
				awaitWaker(lazy, make(chan struct{}, 1))
				returned <- struct{}{}
			}()
		}

		// The end comes before or after the start of the waits.
		time.Sleep(time.Duration(round) * time.Microsecond)
		if round%2 == 0 {
			lazy.cancel(nil)
		} else {
			cancelParent()
		}
		for range cap(returned) {
			if !await(t.Context(), returned, time.Minute) {
				t.Fatalf("a wait has not ended in round %d", round)
			}
		}
		cancelParent()
	}
}
