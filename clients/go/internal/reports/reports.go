// Package reports lets tenuretest pass a report directly to a session of this process, so that a test
// need not wait for the network.
package reports

import (
	"sync"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

var receivers sync.Map

// Subscribe sets the receiver of a session's reports, and returns the function that removes it.
func Subscribe(session int64, receive func(*wire.SessionReport)) func() {
	receivers.Store(session, receive)
	return func() { receivers.Delete(session) }
}

// Deliver returns when the session has applied the report. It ignores sessions of other processes.
func Deliver(session int64, report *wire.SessionReport) {
	if receive, found := receivers.Load(session); found {
		receive.(func(*wire.SessionReport))(report)
	}
}
