// Tracked acquisitions and the reports of sessions.

package tenuretest

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"example.org/tenure.git/clients/go/internal/reports"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

var (
	errSessionGone      = refusal(codes.NotFound, "SESSION_GONE", "the session has ended")
	errAcquisitionEnded = refusal(codes.FailedPrecondition, "ACQUISITION_ENDED", "the acquisition has ended")
)

func refusal(code codes.Code, reason, text string) error {
	detailed, _ := status.New(code, text).WithDetails(&errdetails.ErrorInfo{Reason: reason})
	return detailed.Err()
}

// placesOf returns the places of a session that wait or hold, each with its queue.
func (s *Server) placesOf(session int64) map[*place]*queue {
	places := map[*place]*queue{}
	for _, queues := range []map[string]*queue{s.locks, s.elections} {
		for _, q := range queues {
			for _, place := range q.all() {
				if place.session == session {
					places[place] = q
				}
			}
		}
	}
	return places
}

// report returns nil if the session has ended.
func (s *Server) report(id int64) *wire.SessionReport {
	if s.sessions[id] == nil {
		return nil
	}

	entries := map[int64]*wire.Acquisition{}
	for place := range s.placesOf(id) {
		entry := &wire.Acquisition{Id: place.acquisition, State: wire.Acquisition_WAITING}
		if place.token != 0 {
			entry.State, entry.Token = wire.Acquisition_GRANTED, place.token
			entry.ReleaseRequested = cmp.Or(place.asked, entries[entry.Id].GetReleaseRequested())
		}
		entries[entry.Id] = entry
	}
	for id, revocation := range s.sessions[id].revoked {
		entries[id] = &wire.Acquisition{Id: id, State: wire.Acquisition_REVOKED, Revocation: revocation}
	}

	report := &wire.SessionReport{Revision: s.revision}
	for _, id := range slices.Sorted(maps.Keys(entries)) {
		report.Acquisitions = append(report.Acquisitions, entries[id])
	}
	return report
}

func (s *Server) followSession(ctx context.Context, in *wire.FollowSessionRequest, send func(proto.Message) error) error {
	for sent := new(wire.SessionReport); ctx.Err() == nil; {
		var report *wire.SessionReport
		s.until(ctx, time.After(5*time.Second), func() bool {
			report = s.report(in.GetSession())
			return !proto.Equal(report, sent)
		})

		if report == nil {
			return send(&wire.FollowSessionResponse{Ended: &wire.Ended{How: wire.Ended_EXPIRED}})
		}
		if err := send(&wire.FollowSessionResponse{Report: report}); err != nil {
			return err
		}
		sent = report
	}
	return nil
}

func (s *Server) endAcquisitions(in *wire.EndAcquisitionsRequest) (proto.Message, error) {
	for place, q := range s.placesOf(in.GetSession()) {
		if slices.Contains(in.GetAcquisitionIds(), place.acquisition) {
			s.end(q, place)
		}
	}
	if session := s.sessions[in.GetSession()]; session != nil {
		for _, id := range in.GetAcquisitionIds() {
			session.ended[id] = true
			delete(session.revoked, id)
		}
	}

	s.serve()
	return &wire.EndAcquisitionsResponse{}, nil
}

// BreakLock ends the lock of whoever holds it, as an operator can who skips all delays: the next waiter
// gets it at once. A holder in this process knows when the call returns, as with Depose and RequestRelease.
func (s *Server) BreakLock(name, reason string) {
	s.revokeAll(s.locks, &wire.Revocation{Cause: wire.Revocation_BROKEN, Name: name, Reason: reason})
}

// Depose ends the current term of an election. The next candidate is elected at once.
func (s *Server) Depose(name, reason string) {
	s.revokeAll(s.elections, &wire.Revocation{Cause: wire.Revocation_DEPOSED, Name: name, Reason: reason})
}

func (s *Server) revokeAll(queues map[string]*queue, revocation *wire.Revocation) {
	s.lock.Lock()
	defer s.lock.Unlock()

	q := s.queue(queues, revocation.GetName())
	for _, holder := range slices.Clone(q.holders) {
		s.sessions[holder.session].revoked[holder.acquisition] = revocation
		s.end(q, holder)
		reports.Deliver(holder.session, s.report(holder.session))
	}
	s.serve()
}

// RequestRelease asks the holders of a lock to release it.
func (s *Server) RequestRelease(name, reason string) {
	s.lock.Lock()
	defer s.lock.Unlock()

	for _, holder := range s.queue(s.locks, name).holders {
		holder.asked = &wire.LockEvent_ReleaseRequested{Reason: reason}
		s.revision++
		reports.Deliver(holder.session, s.report(holder.session))
	}
	s.notify()
}
