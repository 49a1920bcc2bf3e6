package tenure

import (
	"context"
	"testing"
	"time"
)

func TestPauseDoesNotUseUpATimeLimit(t *testing.T) {
	var w watchdog
	ctx, entry := w.watch(t.Context(), interrupts{}, time.Second, errSilent)
	defer w.release(entry)

	// The lock holds up all reviews, as a pause of the process would.
	w.lock.Lock()
	time.Sleep(1200 * time.Millisecond)
	resumed := time.Now()
	w.lock.Unlock()

	<-ctx.Done()
	if left := time.Since(resumed); left < 200*time.Millisecond || context.Cause(ctx) != errSilent {
		t.Fatalf("the context ended %v after the pause: %v", left, context.Cause(ctx))
	}
}
