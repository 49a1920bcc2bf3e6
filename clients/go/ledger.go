// A session's acquisitions, and the reports that say which of them are valid.
// docs/internals/holder-protocol.md describes the protocol.

package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"example.org/tenure.git/clients/go/internal/reports"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const (
	// sequenceBits is the width of the sequence number in an acquisition ID. The slot is above it.
	sequenceBits = 40
	// endBatchMax limits the IDs in one EndAcquisitions, so that it fits into the time of an attempt.
	endBatchMax = 100
	// abandonedMax is the number of abandoned acquisitions at which new ones wait.
	abandonedMax = 16
)

// ledger is the part of a Session that keeps track of acquisitions, under the session's lock.
type ledger struct {
	// tracked has the acquisitions that are not finished.
	tracked map[int64]*acquisition
	// finished has the last ID of each free slot.
	finished []int64
	slots    int64
	// spareOwners has the owner IDs of grants that were released cleanly.
	spareOwners []string
	// claims has the candidacies, and the last acquisition of each lock that is being ended.
	claims map[claim]*acquisition
	// lines has the lines with turns in use, and turnsTaken counts those turns.
	lines      map[lineID]line
	turnsTaken int
	// abandoned counts the acquisitions that are being ended without having been used.
	abandoned int
	// room is nil below abandonedMax. Otherwise it is closed when the count falls below that.
	room chan struct{}

	// revision and reported are the report with the greatest revision.
	revision int64
	reported map[int64]*wire.Acquisition
	// floor is the greatest revision or token received.
	floor    int64
	sweeping bool
	// lastBatch is the last EndAcquisitions call that was queued.
	lastBatch *endBatch
}

// endBatch is one EndAcquisitions call. It takes more IDs until it is sent.
type endBatch struct {
	ids  []int64
	sent bool
	done chan struct{}
	err  error
}

// claim names a lock, or an election and a candidate.
type claim struct{ name, candidate string }

func newLedger() ledger {
	return ledger{tracked: map[int64]*acquisition{}, claims: map[claim]*acquisition{}, lines: map[lineID]line{}}
}

// admit is the last step before an acquisition begins. It waits while many abandoned ones are being ended,
// as each may block a lock until then, and rules out a second cluster.
func (s *Session) admit(ctx context.Context, giveUp moment) error {
	s.lock.Lock()
	room := s.room
	s.lock.Unlock()

	hasRoom := room == nil || s.await(ctx, room, max(giveUp.until(), s.client.timeout))
	if err := s.interrupted(ctx); err != nil {
		return err
	}
	if !hasRoom {
		return fmt.Errorf("%w: the cluster has not yet ended the cancelled requests of this client", ErrUnavailable)
	}
	return s.ruleOutSplit(ctx)
}

// countAbandoned changes the number of abandoned acquisitions. The lock must be held.
func (s *Session) countAbandoned(change int) {
	s.abandoned += change
	switch full := s.abandoned >= abandonedMax; {
	case full && s.room == nil:
		s.room = make(chan struct{})
	case !full && s.room != nil:
		close(s.room)
		s.room = nil
	}
}

// track gives an acquisition its ID. The lock must be held.
func (s *Session) track(a *acquisition) {
	if s.slots == 0 {
		context.AfterFunc(s.life, reports.Subscribe(s.id, func(report *wire.SessionReport) {
			s.lock.Lock()
			defer s.lock.Unlock()
			s.apply(report)
		}))
		go s.followReports()
	}

	if last := len(s.finished) - 1; last >= 0 {
		a.id = s.finished[last] + 1
		s.finished = s.finished[:last]
	} else {
		a.id = s.slots<<sequenceBits | 1
		s.slots++
	}
	s.tracked[a.id] = a
}

// takeOwner returns an owner ID that no acquisition has. Reusing IDs lets the server rewrite the same
// keys instead of accumulating deleted ones. The lock must be held.
func (s *Session) takeOwner() string {
	last := len(s.spareOwners) - 1
	if last < 0 {
		return fmt.Sprintf("%016x", randomID())
	}

	owner := s.spareOwners[last]
	s.spareOwners = s.spareOwners[:last]
	return owner
}

// spareOwner makes an owner ID available to later acquisitions.
func (s *Session) spareOwner(owner string) {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.spareOwners = append(s.spareOwners, owner)
}

// apply acts on a report, unless a newer one is known. The lock must be held.
func (s *Session) apply(report *wire.SessionReport) {
	if report == nil || report.GetRevision() < s.revision {
		return
	}
	s.revision = report.GetRevision()
	s.floor = max(s.floor, s.revision)

	var leftovers []int64
	s.reported = make(map[int64]*wire.Acquisition, len(report.GetAcquisitions()))
	for _, entry := range report.GetAcquisitions() {
		s.reported[entry.GetId()] = entry
		if s.tracked[entry.GetId()] == nil && len(leftovers) < endBatchMax {
			leftovers = append(leftovers, entry.GetId())
		}
	}

	for _, a := range s.tracked {
		s.verify(a)
	}
	if len(leftovers) > 0 && !s.sweeping {
		s.sweeping = true
		go s.sweep(leftovers)
	}
}

// verify compares a tracked acquisition with the latest report. The lock must be held.
func (s *Session) verify(a *acquisition) {
	entry := s.reported[a.id]
	if entry.GetQuestion() != nil {
		a.answer(entry)
	}

	switch {
	case a.token == 0:
		if entry.GetState() != wire.Acquisition_WAITING {
			a.expectResponse()
		}
	case a.token > s.revision:
		// The grant is newer than the report.
	case entry.GetState() != wire.Acquisition_GRANTED || entry.GetToken() != a.token:
		a.lose(whyRevoked(entry.GetRevocation()))
	case entry.GetHandover() != nil:
		a.handOver(entry.GetHandover(), entry.GetHandover().GetToCandidateId())
	case entry.GetReleaseRequested() != nil:
		a.ask(entry.GetReleaseRequested(), entry.GetReleaseRequested().GetReason())
	default:
		a.retract()
	}
}

// sweep ends acquisitions that only the server still knows. After a failure, the next report lists
// them again.
func (s *Session) sweep(ids []int64) {
	if err := s.endTracked(ids...); err != nil {
		s.client.log(slog.LevelDebug, "cannot end finished acquisitions", "error", err)
	}

	s.lock.Lock()
	defer s.lock.Unlock()
	s.sweeping = false
}

// endTracked ends acquisitions. Concurrent callers share one call at a time: the server reads the whole
// session for each, so a burst of cancellations could otherwise starve the renewals.
func (s *Session) endTracked(ids ...int64) error {
	s.lock.Lock()
	batch := s.lastBatch
	if batch == nil || batch.sent || len(batch.ids)+len(ids) > endBatchMax {
		batch = &endBatch{done: make(chan struct{})}
		go s.sendAfter(s.lastBatch, batch)
		s.lastBatch = batch
	}
	batch.ids = append(batch.ids, ids...)
	s.lock.Unlock()

	<-batch.done
	return batch.err
}

func (s *Session) sendAfter(previous, batch *endBatch) {
	defer close(batch.done)
	if previous != nil {
		<-previous.done
	}

	s.lock.Lock()
	batch.sent = true
	s.lock.Unlock()

	if previous != nil && isOutage(previous.err) && s.atServer() == 0 {
		batch.err = previous.err
		return
	}
	in, out := &wire.EndAcquisitionsRequest{Session: s.id, AcquisitionIds: batch.ids}, &wire.EndAcquisitionsResponse{}
	batch.err = s.do(context.Background(), call{method: "/tenure.v1.Sessions/EndAcquisitions", in: in, out: out, cleanup: true})
}

// followReports receives reports sooner than renewals would. Safety does not depend on it.
func (s *Session) followReports() {
	messages := stream[wire.FollowSessionResponse]{
		method:       "/tenure.v1.Sessions/Follow",
		cluster:      s.cluster,
		servesGrants: true,
		request:      always(&wire.FollowSessionRequest{Session: s.id}),
		handle: func(message *wire.FollowSessionResponse) error {
			s.lock.Lock()
			defer s.lock.Unlock()
			if ended := message.GetEnded(); ended != nil {
				s.lose(because(serverEnded, ended.GetReason()))
				return errStop
			}
			s.apply(message.GetReport())
			return nil
		},
	}

	for {
		err := messages.follow(s.life, s.client)
		if !sleep(s.life, s.client.idleInterval) {
			return
		}
		s.client.log(slog.LevelDebug, "reopening the session's stream", "error", err)
	}
}

// request sends a request for a grant. If the server no longer knows the session, the session is lost.
func (s *Session) request(ctx context.Context, request call) error {
	request.interrupts.session = s.life
	request.interrupts.client = s.client.admission(ctx)
	err := s.do(ctx, request)

	// The cause of an ended context may be the loss of an unrelated grant.
	if lost, ok := errors.AsType[*LostError](err); ok && ctx.Err() == nil {
		s.lose(lost.Reason)
	}
	return err
}

func whyRevoked(revocation *wire.Revocation) string {
	switch revocation.GetCause() {
	case wire.Revocation_BROKEN:
		return strings.TrimSpace("broken " + revocation.GetReason())
	case wire.Revocation_DEPOSED:
		return strings.TrimSpace("the term ended: deposed " + revocation.GetReason())
	case wire.Revocation_KILLED:
		return strings.TrimSpace("killed " + revocation.GetReason())
	}
	return serverEnded
}
