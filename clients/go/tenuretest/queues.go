package tenuretest

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"example.org/tenure.git/clients/go/internal/skip"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

const guardPrefix = "/_tenure/test/"

// place is a holder of a lock or a leader, or one who waits to be.
type place struct {
	session  int64
	owner    string
	lock     *wire.LockSpec
	campaign *wire.CampaignRequest
	token    int64
	since    time.Time
	epoch    int64
	value    string
	hasEnded bool

	acquisition int64
	labels      map[string]string
	asked       *wire.LockEvent_ReleaseRequested
	// group has the places of one request, which are granted together.
	group map[*queue]*place
}

// queue is a lock or an election.
type queue struct {
	holders, waiting, past []*place
	epoch                  int64
}

func (q *queue) all() []*place { return slices.Concat(q.holders, q.waiting) }

func (s *Server) queue(queues map[string]*queue, name string) *queue {
	if queues[name] == nil {
		queues[name] = &queue{}
	}
	return queues[name]
}

func (p *place) key() string {
	return fmt.Sprintf("%s%s/%d/%s/%d", guardPrefix, p.lock.GetName(), p.session, p.owner, p.token)
}

func (p *place) guard() *wire.Guard {
	compare := &etcd.Compare{
		Key: []byte(p.key()), Target: etcd.Compare_CREATE,
		TargetUnion: &etcd.Compare_CreateRevision{CreateRevision: p.token},
	}
	encoded := strings.NewReplacer("+", "%20", "%2F", "/").Replace(url.QueryEscape(p.key()))
	return &wire.Guard{Token: p.token, Compare: compare, Text: fmt.Sprintf("%s=%d", encoded, p.token)}
}

// stand returns the place of a caller, which joins the queue if it has none.
func (s *Server) stand(q *queue, wanted *place) (*place, error) {
	session := s.sessions[wanted.session]
	if session == nil {
		return nil, errSessionGone
	}
	if session.ended[wanted.acquisition] {
		return nil, errAcquisitionEnded
	}

	for _, place := range q.all() {
		if place.session == wanted.session && place.owner == wanted.owner {
			return place, nil
		}
	}
	wanted.group[q] = wanted
	q.waiting = append(q.waiting, wanted)
	return wanted, nil
}

func (s *Server) end(q *queue, ended *place) {
	ended.hasEnded = true
	s.sessions[ended.session].ended[ended.acquisition] = true
	is := func(place *place) bool { return place == ended }
	q.holders, q.waiting = slices.DeleteFunc(q.holders, is), slices.DeleteFunc(q.waiting, is)
	q.past = append(q.past, ended)
	if ended.token != 0 {
		s.apply(func(revision int64) { s.remove(ended.key(), revision) })
	}
	s.notify()
}

// serve grants what is free, in the order of the requests.
func (s *Server) serve() {
	queues := slices.AppendSeq(slices.Collect(maps.Values(s.locks)), maps.Values(s.elections))
	for slices.ContainsFunc(queues, s.grantNext) {
		// One grant may allow another, in any queue.
	}
	s.notify()
}

// grantNext grants the first request of a queue, and returns false if it has to wait.
func (s *Server) grantNext(first *queue) bool {
	if len(first.waiting) == 0 {
		return false
	}
	slices.SortStableFunc(first.waiting, func(a, b *place) int {
		if a.campaign.GetIneligible() != b.campaign.GetIneligible() {
			if a.campaign.GetIneligible() {
				return 1
			}
			return -1
		}
		return cmp.Or(
			cmp.Compare(b.campaign.GetPriority(), a.campaign.GetPriority()),
			cmp.Compare(b.campaign.GetRank(), a.campaign.GetRank()),
		)
	})
	if first.waiting[0].campaign.GetIneligible() {
		return false
	}

	group := first.waiting[0].group
	for q, next := range group {
		if slices.Index(q.waiting, next) != 0 || !q.fits(next) {
			return false
		}
	}

	s.apply(func(revision int64) {
		for q, next := range group {
			q.waiting, q.holders = q.waiting[1:], append(q.holders, next)
			q.epoch++
			next.epoch, next.value, next.token = q.epoch, next.campaign.GetValue(), revision
			next.since = time.Now().Add(skip.Total())
			s.write(next.key(), "", 0, revision)
		}
	})
	return true
}

// fits tells whether a request can be granted beside the holders.
func (q *queue) fits(next *place) bool {
	if next.lock.GetMode() == wire.LockMode_LOCK_MODE_PERMITS {
		used := next.lock.GetPermits()
		for _, holder := range q.holders {
			used += holder.lock.GetPermits()
		}
		return used <= next.lock.GetCapacity()
	}
	shared := next.lock.GetMode() == wire.LockMode_LOCK_MODE_SHARED
	return len(q.holders) == 0 || shared && q.holders[0].lock.GetMode() == wire.LockMode_LOCK_MODE_SHARED
}

func (s *Server) acquire(ctx context.Context, in *wire.AcquireLockRequest, send func(proto.Message) error) error {
	var places []*place
	group := map[*queue]*place{}
	s.lock.Lock()
	for _, lock := range in.GetLocks() {
		wanted := &place{
			session: in.GetSessionId(), owner: in.GetOwnerId(), lock: lock,
			acquisition: in.GetAcquisitionId(), labels: in.GetLabels(), group: group,
		}
		one, err := s.stand(s.queue(s.locks, lock.GetName()), wanted)
		if err != nil {
			s.lock.Unlock()
			return err
		}
		places = append(places, one)
	}
	s.serve()
	s.lock.Unlock()

	var limit <-chan time.Time
	if in.WaitMs != nil {
		limit = time.After(time.Duration(in.GetWaitMs()) * time.Millisecond)
	}
	s.until(ctx, limit, func() bool {
		return !slices.ContainsFunc(places, func(place *place) bool { return place.token == 0 && !place.hasEnded })
	})

	out, err := s.acquired(places, in.GetKeepPlace())
	if err != nil {
		return err
	}
	return send(out)
}

// acquired returns the response to a request that has finished waiting.
func (s *Server) acquired(places []*place, keepPlace bool) (*wire.AcquireLockResponse, error) {
	s.lock.Lock()
	defer s.lock.Unlock()
	defer s.serve()

	out := &wire.AcquireLockResponse{Outcome: wire.AcquireLockResponse_GRANTED}
	for _, one := range places {
		name := one.lock.GetName()
		switch {
		case one.hasEnded:
			return nil, errAcquisitionEnded
		case one.token != 0:
			out.Grants = append(out.Grants, &wire.LockGrant{Name: name, Token: one.token, Guard: one.guard()})
			continue
		case keepPlace:
			out.Outcome = wire.AcquireLockResponse_QUEUED
		default:
			out.Outcome = wire.AcquireLockResponse_BUSY
			s.end(s.locks[name], one)
		}
		if out.GetObstacle().GetHolderCount() == 0 {
			out.Obstacle = s.summary(name)
		}
	}
	return out, nil
}

func (s *Server) summary(name string) *wire.LockSummary {
	q := s.queue(s.locks, name)
	summary := &wire.LockSummary{Name: name, HolderCount: int64(len(q.holders)), WaiterCount: int64(len(q.waiting))}
	for _, holder := range q.holders {
		summary.Capacity = holder.lock.GetCapacity()
		summary.PermitsUsed += holder.lock.GetPermits()
		summary.Holders = append(summary.Holders, &wire.LockHolder{
			SessionId: holder.session, OwnerId: holder.owner, Token: holder.token, SinceUnixMs: holder.since.UnixMilli(),
			Mode: holder.lock.GetMode(), Permits: holder.lock.GetPermits(), Labels: holder.labels,
		})
	}
	return summary
}

func (s *Server) inspect(in *wire.InspectLockRequest) (proto.Message, error) {
	summary := s.summary(in.GetName())
	out := &wire.InspectLockResponse{Header: s.header(), Lock: summary, Holders: summary.GetHolders()}
	for _, waiter := range s.locks[in.GetName()].waiting {
		out.Waiters = append(out.Waiters, &wire.LockWaiter{
			SessionId: waiter.session, OwnerId: waiter.owner, Locks: []*wire.LockSpec{waiter.lock}, Labels: waiter.labels,
		})
	}
	return out, nil
}

func (s *Server) checkToken(in *wire.CheckLockTokenRequest) (proto.Message, error) {
	return &wire.CheckLockTokenResponse{Current: s.isHeld(in.GetName(), in.GetToken())}, nil
}

func (s *Server) isHeld(name string, token int64) bool {
	return slices.ContainsFunc(s.queue(s.locks, name).holders, func(holder *place) bool { return holder.token == token })
}

func (s *Server) release(in *wire.ReleaseLockRequest) (proto.Message, error) {
	q := s.queue(s.locks, in.GetName())
	for _, holder := range slices.Clone(q.holders) {
		if holder.token == in.GetToken() && holder.owner == in.GetOwnerId() {
			s.end(q, holder)
		}
	}
	s.serve()
	return &wire.ReleaseLockResponse{Outcome: wire.ReleaseLockResponse_RELEASED}, nil
}

func (s *Server) standOnce(in *wire.CampaignRequest) (proto.Message, error) {
	candidate, err := s.stand(s.queue(s.elections, in.GetName()), &place{
		session: in.GetSessionId(), owner: in.GetCandidateId(), campaign: in,
		acquisition: in.GetAcquisitionId(), group: map[*queue]*place{},
	})
	s.serve()

	if err != nil || candidate.token == 0 {
		return &wire.StandResponse{Outcome: wire.StandResponse_QUEUED}, err
	}
	return &wire.StandResponse{Outcome: wire.StandResponse_LEADING, Term: candidate.term(), Guard: candidate.guard()}, nil
}

func (s *Server) updateCandidate(in *wire.UpdateCandidateRequest) (proto.Message, error) {
	defer s.serve()
	for _, place := range s.queue(s.elections, in.GetName()).waiting {
		if place.session == in.GetSessionId() && place.owner == in.GetCandidateId() {
			place.campaign.Ineligible = in.GetIneligible()
			if in.Rank != nil {
				place.campaign.Rank = in.GetRank()
			}
			return &wire.UpdateCandidateResponse{Outcome: wire.UpdateCandidateResponse_UPDATED}, nil
		}
	}
	return &wire.UpdateCandidateResponse{Outcome: wire.UpdateCandidateResponse_NOT_STANDING}, nil
}

func (p *place) term() *wire.ElectionTerm {
	leader := &wire.Candidate{
		Id: p.owner, SessionId: p.session, Value: p.campaign.GetValue(),
		Priority: p.campaign.GetPriority(), Rank: p.campaign.GetRank(), Labels: p.campaign.GetLabels(),
		Ineligible: p.campaign.GetIneligible(),
	}
	term := &wire.ElectionTerm{Epoch: p.epoch, Token: p.token, Leader: leader, Value: p.value}
	if p.hasEnded {
		term.End = wire.ElectionTerm_RESIGNED
	}
	return term
}

func (s *Server) leader(in *wire.ElectionLeaderRequest) (proto.Message, error) {
	q := s.queue(s.elections, in.GetName())
	out := &wire.ElectionLeaderResponse{Vacant: len(q.holders) == 0}
	if !out.GetVacant() {
		out.Term = q.holders[0].term()
	}

	for _, candidate := range q.waiting {
		out.Candidates = append(out.Candidates, candidate.term().GetLeader())
	}
	return out, nil
}

func (s *Server) history(in *wire.ElectionHistoryRequest) (proto.Message, error) {
	q := s.queue(s.elections, in.GetName())
	out := &wire.ElectionHistoryResponse{}
	for _, leader := range slices.Backward(slices.Concat(q.past, q.holders)) {
		if leader.token != 0 && (in.GetBeforeEpoch() == 0 || leader.epoch < in.GetBeforeEpoch()) {
			out.Terms = append(out.Terms, leader.term())
		}
	}
	return out, nil
}

func (s *Server) observe(ctx context.Context, in *wire.ElectionObserveRequest, send func(proto.Message) error) error {
	var told *place
	for first := true; ; first = false {
		var leader *place
		var events []*wire.ElectionEvent
		if !s.untilChange(ctx, send, &wire.ElectionEvent{}, func() bool {
			q := s.queue(s.elections, in.GetName())
			leader = nil
			if len(q.holders) > 0 {
				leader = q.holders[0]
			}
			if leader == told && !first {
				return false
			}
			if told != nil {
				events = append(events, &wire.ElectionEvent{Event: &wire.ElectionEvent_Ended{Ended: told.term()}})
			}
			if leader != nil {
				events = append(events, &wire.ElectionEvent{Event: &wire.ElectionEvent_Started{Started: leader.term()}})
			} else {
				vacant := &wire.ElectionEvent_Vacant{Epoch: q.epoch}
				events = append(events, &wire.ElectionEvent{Event: &wire.ElectionEvent_Vacant_{Vacant: vacant}})
			}
			return true
		}) {
			return nil
		}
		told = leader
		for _, event := range events {
			if err := send(event); err != nil {
				return err
			}
		}
	}
}

func (s *Server) proclaim(in *wire.ElectionProclaimRequest) (proto.Message, error) {
	for _, leader := range s.queue(s.elections, in.GetName()).holders {
		if leader.token == in.GetToken() {
			leader.value = in.GetValue()
			return &wire.ElectionProclaimResponse{Outcome: wire.ElectionProclaimResponse_PROCLAIMED}, nil
		}
	}
	return &wire.ElectionProclaimResponse{Outcome: wire.ElectionProclaimResponse_NOT_CURRENT}, nil
}

func (s *Server) resign(in *wire.ElectionResignRequest) (proto.Message, error) {
	q := s.queue(s.elections, in.GetName())
	for _, leader := range slices.Clone(q.holders) {
		if leader.token == in.GetToken() {
			s.end(q, leader)
		}
	}
	s.serve()
	return &wire.ElectionResignResponse{Outcome: wire.ElectionResignResponse_RESIGNED}, nil
}
