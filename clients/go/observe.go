// Observers of elections.

package tenure

import (
	"context"
	"iter"
	"log/slog"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// EventKind says what happened in an election.
type EventKind string

// Kinds of events. Gap stands for terms that are no longer on record.
const (
	Started    EventKind = "started"
	Ended      EventKind = "ended"
	Proclaimed EventKind = "proclaimed"
	Vacant     EventKind = "vacant"
	Gap        EventKind = "gap"
)

// Event is something that happened in an election.
type Event struct {
	Kind EventKind
	// Leader is complete for Started and Ended. Other events have the epoch, and Proclaimed a value.
	Leader Leader
}

// The order of the events of one epoch.
const (
	stepStarted = iota + 1
	stepEnded
	stepVacant
)

// Observe yields each term and each vacancy once and in order, from the current one on. If the cluster
// is restored from a backup, it starts again from the current state, and epochs may repeat.
func (e *Election) Observe(ctx context.Context) iter.Seq2[Event, error] {
	return func(yield func(Event, error) bool) {
		var seen position
		events := stream[wire.ElectionEvent]{
			method:  "/tenure.v1.Elections/Observe",
			cluster: e.client.pin.get(),
			restart: func() { seen = position{} },
			request: func() (proto.Message, error) {
				restored, err := e.wasRestored(ctx, seen)
				if restored {
					e.client.log(slog.LevelWarn, "election history changed; observing from the current state", "name", e.name)
					seen = position{}
				}
				return &wire.ElectionObserveRequest{Name: e.name, FromEpoch: seen.epoch}, err
			},
			handle: func(message *wire.ElectionEvent) error {
				if event, isNew := seen.advance(message); isNew && !yield(event, nil) {
					return errStop
				}
				return nil
			},
		}

		if err := events.follow(ctx, e.client); err != nil {
			yield(Event{}, err)
		}
	}
}

// position is the last event that an observer has yielded.
type position struct {
	epoch int64
	step  int
	// leader has token 0 if only a vacancy or a gap of this epoch was seen.
	leader   Leader
	sequence int64
	revision int64
}

// advance returns the event of a message, and false for a heartbeat or a repetition. After a
// reconnect, the server repeats the latest epoch.
func (p *position) advance(message *wire.ElectionEvent) (Event, bool) {
	var event Event
	var step int
	switch kind := message.GetEvent().(type) {
	case *wire.ElectionEvent_Started:
		if kind.Started.GetEpoch() == p.epoch {
			return p.proclaimed(p.epoch, kind.Started.GetSeq(), kind.Started.GetValue())
		}
		event, step = Event{Started, leaderOf(kind.Started)}, stepStarted
	case *wire.ElectionEvent_Proclaimed_:
		return p.proclaimed(kind.Proclaimed.GetEpoch(), kind.Proclaimed.GetSeq(), kind.Proclaimed.GetValue())
	case *wire.ElectionEvent_Ended:
		event, step = Event{Ended, leaderOf(kind.Ended)}, stepEnded
	case *wire.ElectionEvent_Vacant_:
		event, step = Event{Vacant, Leader{Epoch: kind.Vacant.GetEpoch()}}, stepVacant
	case *wire.ElectionEvent_Gap_:
		event, step = Event{Gap, Leader{Epoch: kind.Gap.GetTo()}}, stepVacant
	default:
		return event, false
	}

	epoch := event.Leader.Epoch
	if epoch < p.epoch || epoch == p.epoch && step <= p.step {
		return event, false
	}
	if epoch > p.epoch {
		*p = position{epoch: epoch, leader: event.Leader, sequence: message.GetStarted().GetSeq()}
	}
	p.step, p.revision = step, message.GetHeader().GetRevision()
	return event, true
}

func (p *position) proclaimed(epoch, sequence int64, value string) (Event, bool) {
	if epoch != p.epoch || p.step != stepStarted || sequence <= p.sequence {
		return Event{}, false
	}
	p.sequence, p.leader.Value = sequence, value
	return Event{Proclaimed, Leader{Epoch: epoch, Value: value}}, true
}

// wasRestored reports whether the election's history contradicts what an observer has seen. A cluster
// keeps its ID if its disks are reverted or wiped.
func (e *Election) wasRestored(ctx context.Context, seen position) (bool, error) {
	if seen.epoch == 0 {
		return false, nil
	}
	term, err := e.termBefore(ctx, 0)
	if err != nil || term.GetEpoch() < seen.epoch {
		return err == nil, err
	}

	if term.GetEpoch() > seen.epoch {
		// The stream reports a term that is no longer on record as a gap.
		if term, err = e.termBefore(ctx, seen.epoch+1); term == nil {
			return false, err
		}
	}
	replaced := term.GetToken() > seen.revision
	if seen.leader.Token != 0 {
		expected := seen.leader
		if term.GetSeq() > seen.sequence {
			expected.Value = term.GetValue()
		}
		replaced = leaderOf(term) != expected
	}
	revived := seen.step > stepStarted && term.GetEnd() == wire.ElectionTerm_RUNNING
	return replaced || revived || term.GetSeq() < seen.sequence, nil
}

// termBefore returns the last recorded term before an epoch, or the newest for 0, or nil.
func (e *Election) termBefore(ctx context.Context, epoch int64) (*wire.ElectionTerm, error) {
	in, out := &wire.ElectionHistoryRequest{Name: e.name, BeforeEpoch: epoch, Limit: 1}, &wire.ElectionHistoryResponse{}
	err := e.client.do(ctx, call{method: "/tenure.v1.Elections/History", in: in, out: out})
	if err != nil || len(out.GetTerms()) == 0 {
		return nil, err
	}
	return out.GetTerms()[0], nil
}
