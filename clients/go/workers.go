package tenure

import (
	"context"
	"sync"
)

// workers runs tasks concurrently, and keeps one goroutine for the next task. A new goroutine would have
// to grow its stack several times for a gRPC call.
type workers struct {
	lock sync.Mutex
	// idle delivers a task to the goroutine that waits for one, or is nil.
	idle chan func()
}

// run starts a task at once. The context only limits how long its goroutine waits for another one.
func (w *workers) run(ctx context.Context, task func()) {
	w.lock.Lock()
	defer w.lock.Unlock()

	if w.idle == nil {
		go w.work(ctx, task)
		return
	}
	w.idle <- task
	w.idle = nil
}

func (w *workers) work(ctx context.Context, task func()) {
	tasks := make(chan func(), 1)
	for task != nil {
		task()
		task = w.next(ctx, tasks)
	}
}

// next waits for a task. It returns nil if another goroutine waits already, or the context ends.
func (w *workers) next(ctx context.Context, tasks chan func()) func() {
	w.lock.Lock()
	if w.idle != nil {
		w.lock.Unlock()
		return nil
	}
	w.idle = tasks
	w.lock.Unlock()

	select {
	case task := <-tasks:
		return task
	case <-ctx.Done():
	}

	w.lock.Lock()
	defer w.lock.Unlock()
	if w.idle == tasks {
		w.idle = nil
		return nil
	}
	// A task was delivered as the context ended.
	return <-tasks
}
