// What a client tells the application about itself: log records and the connection state.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"
)

// State is the state of a client's connection to the cluster.
type State string

const (
	// StateConnected means that the cluster responds.
	StateConnected State = "connected"
	// StateSuspended means that a renewal has failed or, before the first lock or candidacy, a request.
	// Grants stay valid until their deadline.
	StateSuspended State = "suspended"
	// StateLost means that the session has ended, with all its grants. The next acquisition opens a
	// new one.
	StateLost State = "lost"
)

// Logger sets the destination of log records. The default is slog.Default.
func Logger(logger *slog.Logger) Option { return func(s *settings) { s.logger = logger } }

// OnStateChange reports each change of the connection state, in order, on a separate goroutine. The
// function may block, panic or call the client. No call starts after Close.
func OnStateChange(changed func(State)) Option { return func(s *settings) { s.onState = changed } }

// State returns the connection state. It is empty before the first request.
func (c *Client) State() State {
	c.lock.Lock()
	defer c.lock.Unlock()
	return c.state
}

// setState announces a change, if its source is the client's session. Requests pass nil, so they count
// only until there is a session.
func (c *Client) setState(source *Session, state State, cause error) {
	c.lock.Lock()
	defer c.lock.Unlock()
	if source != c.session || state == c.state || c.life.Err() != nil {
		return
	}
	if source != nil && state != StateLost && source.life.Err() != nil {
		return
	}

	switch {
	case state == StateLost:
		c.log(slog.LevelWarn, "session lost", "session", fmt.Sprintf("%x", source.id), "error", cause)
	case state == StateSuspended:
		c.log(slog.LevelWarn, "connection suspended", "error", cause)
	case c.state != "":
		c.log(slog.LevelInfo, "connection restored")
	}

	c.state = state
	if state == StateConnected {
		c.wasConnected.Store(true)
	}
	if c.onState != nil {
		c.callbacks.push(func() { c.announce(state) })
	}
}

func (c *Client) announce(state State) {
	if c.life.Err() != nil {
		return
	}
	if err := <-isolated(func() error { c.onState(state); return nil }); err != nil {
		c.log(slog.LevelError, "state callback failed", "error", err)
	}
}

// debugs reports whether debug records are wanted. Their attributes cost allocations even if not.
func (c *Client) debugs() bool {
	return cmp.Or(c.logger, slog.Default()).Enabled(context.Background(), slog.LevelDebug)
}

// log writes a record in the background, so that a blocked handler delays no renewal.
func (c *Client) log(level slog.Level, message string, attributes ...any) {
	ctx := context.Background()
	handler := cmp.Or(c.logger, slog.Default()).Handler()
	if !handler.Enabled(ctx, level) {
		return
	}

	record := slog.NewRecord(time.Now(), level, "tenure: "+message, 0)
	record.Add(attributes...)
	c.logs.push(func() { <-isolated(func() error { return handler.Handle(ctx, record) }) })
}

// isolated runs a function of the application on a new goroutine. A panic or runtime.Goexit becomes
// an error.
func isolated(function func() error) <-chan error {
	result := make(chan error, 1)
	go func() {
		err := errors.New("the function called runtime.Goexit")
		defer func() {
			if value := recover(); value != nil {
				err = fmt.Errorf("panic: %v", value)
			}
			result <- err
		}()
		err = function()
	}()
	return result
}

// queueMax is the number of pending tasks beyond which the oldest is dropped.
const queueMax = 1024

// queue runs tasks in order. It has a goroutine only while there are tasks.
type queue struct {
	lock    sync.Mutex
	tasks   []func()
	working bool
}

func (q *queue) push(task func()) {
	q.lock.Lock()
	defer q.lock.Unlock()
	if len(q.tasks) == queueMax {
		q.tasks = q.tasks[1:]
	}
	q.tasks = append(q.tasks, task)

	if !q.working {
		q.working = true
		go func() {
			for task := q.pop(); task != nil; task = q.pop() {
				task()
			}
		}()
	}
}

func (q *queue) pop() func() {
	q.lock.Lock()
	defer q.lock.Unlock()
	if len(q.tasks) == 0 {
		q.working = false
		return nil
	}

	task := q.tasks[0]
	q.tasks = q.tasks[1:]
	return task
}

// flush waits up to a second for the pending tasks.
func (q *queue) flush() {
	done := make(chan struct{})
	q.push(func() { close(done) })
	await(context.Background(), done, time.Second)
}
