package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// Election is a named election.
type Election struct {
	client *Client
	name   string
	wait   time.Duration
}

// Candidate describes who stands. The greatest priority wins, then the greatest rank, then whoever
// stood first. In an election with a quorum, the rank precedes the priority.
type Candidate struct {
	// ID is unique among the candidates; a random one if it is empty.
	ID string
	// Value is published when the candidate is elected, such as its address.
	Value string
	// RetryFailed makes Run stand again after a pause if lead returns an error. The term is still recorded
	// as failed.
	RetryFailed bool
	Priority    int32
	Rank        int64
	// Labels must include those that the election's policy requires.
	Labels map[string]string
	// LiveRank replaces Rank. It is called before each candidacy, and while the candidate waits: every
	// third of the TTL, and every 500 ms during a vacancy. The candidate cannot be elected while the
	// function returns ErrIneligible or another error, panics, or takes more than a third of the TTL.
	// Its context then ends, and it is not called again before it has returned. With a settling period in
	// the election's policy, the ranks from after the leader's end decide. A warning is logged once if a
	// call takes more than half of that period.
	LiveRank func(context.Context) (int64, error) `json:"-"`
	// FinalRank needs LiveRank, and is called in its place when an election with a quorum has become vacant.
	// It must stop following all terms up to endedEpoch, for good, and then return the rank. It has 60 s,
	// never runs beside LiveRank, and may be called again for the same epoch. Without it, LiveRank serves.
	// With it, the candidate is ineligible while the election has no quorum.
	FinalRank func(ctx context.Context, endedEpoch int64) (int64, error) `json:"-"`
	// Ineligible is set in the results of Candidates, and ignored by Lead and Run.
	Ineligible bool
}

// Leader is a term and who leads in it.
type Leader struct {
	// Epoch is the number of the term: 1 for the election's first one.
	Epoch int64
	Token int64
	ID    string
	Value string
}

// Election returns an election.
func (c *Client) Election(name string) *Election { return &Election{c, name, forever} }

// WithWait returns the same election with a limit for the time to wait. A candidate that is not elected
// by then withdraws, and Lead and Run fail with ErrBusy. Unlike a context's deadline, it does not limit
// the term.
func (e *Election) WithWait(limit time.Duration) *Election { return &Election{e.client, e.name, limit} }

// Leader returns who leads, or nil.
func (e *Election) Leader(ctx context.Context) (*Leader, error) {
	in, out := &wire.ElectionLeaderRequest{Name: e.name}, &wire.ElectionLeaderResponse{}
	err := e.client.do(ctx, call{method: "/tenure.v1.Elections/Leader", in: in, out: out})
	if err != nil || out.GetVacant() {
		return nil, err
	}
	leader := leaderOf(out.GetTerm())
	return &leader, nil
}

// Candidates returns the waiting candidates in the order in which they would be elected.
func (e *Election) Candidates(ctx context.Context) ([]Candidate, error) {
	in, out := &wire.ElectionLeaderRequest{Name: e.name, Detail: true}, &wire.ElectionLeaderResponse{}
	if err := e.client.do(ctx, call{method: "/tenure.v1.Elections/Leader", in: in, out: out}); err != nil {
		return nil, err
	}

	var candidates []Candidate
	for _, one := range out.GetCandidates() {
		candidates = append(candidates, Candidate{
			ID: one.GetId(), Value: one.GetValue(), Priority: one.GetPriority(), Rank: one.GetRank(),
			Labels: one.GetLabels(), Ineligible: one.GetIneligible(),
		})
	}
	return candidates, nil
}

// Lead stands for election, runs lead for one term, and resigns when it returns or panics. The context
// of lead ends before the server lets others lead; context.Cause then returns a LostError with the
// reason. It also ends at a handover, unless lead has called Handover. The cluster reports a leader that is
// slow to return after any request to stop. Concurrent calls with one candidate ID lead in turn.
//
// The term is recorded as failed if lead panics, or returns an error before it is asked to stop or hand over.
func (e *Election) Lead(ctx context.Context, candidate Candidate, lead func(context.Context, *Term) error) error {
	term, err := e.win(ctx, candidate, e.newLiveRank(candidate), fromNow(e.wait), false)
	if err != nil {
		return err
	}
	return term.lead(ctx, lead)
}

// win waits for a term, which the caller must run. The rank is nil if it is fixed.
func (e *Election) win(ctx context.Context, candidate Candidate, rank *liveRank, giveUp moment, standsAgain bool) (*Term, error) {
	if candidate.FinalRank != nil && candidate.LiveRank == nil {
		return nil, errors.New("a candidate with FinalRank also needs LiveRank")
	}

	enclosing := e.client.enclosing(ctx)
	for _, held := range enclosing {
		if held.acquisition.isCandidacy() && held.acquisition.name() == e.name {
			return nil, deadlock(e.name, e.wait)
		}
	}
	if candidate.ID == "" {
		candidate.ID = fmt.Sprintf("%s-%08x", processLabels()["host"], randomID())
		if candidate.FinalRank != nil {
			e.client.log(slog.LevelWarn, "set the candidate's ID, or two processes of one replica count twice for the quorum", "name", e.name)
		}
	}

	return obtain(ctx, e.client, giveUp, func(ctx context.Context, session *Session) (*Term, error) {
		if err := session.admit(ctx, giveUp); err != nil {
			return nil, err
		}

		ctx, cancel := either(ctx, session.life)
		defer cancel()
		ctx, stop := either(ctx, e.client.admitting)
		defer stop()

		a, err := e.begin(ctx, session, candidate.ID, giveUp)
		if err != nil {
			return nil, err
		}

		request := &wire.CampaignRequest{
			Name: e.name, SessionId: session.id, CandidateId: candidate.ID, AcquisitionId: a.id,
			Priority: candidate.Priority, Rank: candidate.Rank, Value: candidate.Value,
			Labels: withProcessLabels(candidate.Labels), NeedsQuorum: candidate.FinalRank != nil, StandsAgain: standsAgain,
			AnswersQuestions: true,
		}
		var elected *wire.CampaignEvent_Elected
		if rank != nil {
			elected, err = rank.campaign(ctx, a, request, giveUp)
		} else {
			elected, err = a.awaitTerm(ctx, request, giveUp, func() {})
		}
		if err == nil {
			err = session.ruleOutSplit(ctx)
		}
		if err == nil {
			err = a.accept(elected.GetToken())
		}
		if err != nil {
			// The caller may exit next, and must not be elected then.
			a.end()
			await(context.Background(), a.tried, lostWait)
			return nil, err
		}

		term := &Term{Held: hold(a, nil, elected.GetGuard()), epoch: elected.GetEpoch(), election: e}
		term.enclosing, term.admission = enclosing, e.client.admitting
		a.release = term.resign
		return term, nil
	})
}

// begin starts a candidacy, once the session's previous one with this ID is finished.
func (e *Election) begin(ctx context.Context, session *Session, id string, giveUp moment) (*acquisition, error) {
	identity := claim{e.name, id}
	for {
		session.lock.Lock()
		previous := session.claims[identity]
		if previous == nil {
			a := session.begin([]claim{identity})
			a.stoppedWaiting, a.finished = make(chan struct{}, 1), make(chan struct{})
			session.claims[identity] = a
			session.lock.Unlock()
			return a, nil
		}
		session.lock.Unlock()

		limit := giveUp.until()
		if previous.life.Err() != nil {
			limit = max(limit, attemptTimeout)
		}
		if !await(ctx, previous.finished, limit) {
			return nil, cmp.Or(context.Cause(ctx), notElected(e.name))
		}
	}
}

// awaitTerm waits until a candidate is elected. It calls onQueued whenever the server says that the
// candidate has to wait.
func (a *acquisition) awaitTerm(ctx context.Context, in *wire.CampaignRequest, giveUp moment, onQueued func()) (*wire.CampaignEvent_Elected, error) {
	for {
		out := &wire.StandResponse{}
		err := a.session.request(ctx, call{method: "/tenure.v1.Elections/Stand", in: in, out: out})
		switch {
		case isPassingOutage(err) && giveUp.until() > 0 && ctx.Err() == nil:
			a.session.client.log(slog.LevelWarn, "standing again", "name", in.GetName(), "error", err)
			sleep(ctx, outagePause)
		case err != nil:
			return nil, err
		case out.GetOutcome() == wire.StandResponse_LEADING:
			term := out.GetTerm()
			return &wire.CampaignEvent_Elected{Epoch: term.GetEpoch(), Token: term.GetToken(), Guard: out.GetGuard()}, nil
		default:
			if reason := out.GetIneligibleReason(); reason != "" {
				a.session.client.log(slog.LevelWarn, "the candidate cannot be elected: it "+reason, "name", in.GetName(), "id", in.GetCandidateId())
			}
			onQueued()
			if !await(ctx, a.stoppedWaiting, giveUp.until()) {
				return nil, cmp.Or(context.Cause(ctx), notElected(in.GetName()))
			}
		}

		if elected := a.reportedTerm(); elected != nil {
			return elected, nil
		}
	}
}

// answer shows a transfer that this candidate or leader is alive. The next report repeats an unanswered
// question. The session's lock must be held.
func (a *acquisition) answer(entry *wire.Acquisition) {
	if a.questions != nil && entry.GetState() == wire.Acquisition_WAITING {
		select {
		case <-a.questions:
		default:
		}
		a.questions <- entry.GetQuestion().GetQuestion()
		return
	}

	go func() {
		in, out := proto.CloneOf(entry.GetQuestion()), &wire.UpdateCandidateResponse{}
		if err := a.session.request(a.life, call{method: "/tenure.v1.Elections/UpdateCandidate", in: in, out: out}); err != nil {
			a.session.client.log(slog.LevelDebug, "cannot answer the question of a transfer", "error", err)
		}
	}()
}

// reportedTerm returns the candidate's term if the latest report has its guard, which saves another Stand.
func (a *acquisition) reportedTerm() *wire.CampaignEvent_Elected {
	a.session.lock.Lock()
	defer a.session.lock.Unlock()

	entry := a.session.reported[a.id]
	if entry.GetState() != wire.Acquisition_GRANTED || entry.GetGuard() == nil {
		return nil
	}
	return &wire.CampaignEvent_Elected{Epoch: entry.GetEpoch(), Token: entry.GetToken(), Guard: entry.GetGuard()}
}

func notElected(name string) error {
	return fmt.Errorf("%w: not elected in %s before the timeout", ErrBusy, name)
}

// Term is a term that this process leads.
type Term struct {
	*Held
	epoch    int64
	election *Election
	sequence atomic.Int64
	// failure is the note for the record if the leader's work has failed. It is set before the resignation.
	failure string
	// wasOver is set if the resignation found that the term had ended in another way.
	wasOver atomic.Bool
}

// Epoch returns the number of the term.
func (t *Term) Epoch() int64 { return t.epoch }

// Handover receives the successor's ID when a planned switchover asks this leader to return. If it
// does so in time, the successor leads in the same revision.
//
// Until this method is called, a handover also ends the leader's context, and Check and Lost report it with
// a LostError. The term stays valid until the leader returns.
func (t *Term) Handover() <-chan string { return t.acquisition.requests() }

// Proclaim publishes a new value for this leader. It returns ErrStale if the term has ended.
func (t *Term) Proclaim(ctx context.Context, value string) error {
	in := &wire.ElectionProclaimRequest{
		Name: t.election.name, Token: t.Token(), Seq: t.sequence.Add(1), Value: value,
	}
	out := &wire.ElectionProclaimResponse{}
	err := t.client.do(ctx, call{method: "/tenure.v1.Elections/Proclaim", in: in, out: out, cluster: t.acquisition.session.cluster})
	if err == nil && out.GetOutcome() == wire.ElectionProclaimResponse_NOT_CURRENT {
		return fmt.Errorf("%w: the term is over; nothing was proclaimed", ErrStale)
	}
	return err
}

// lead runs the leader's work, and then resigns with its result.
func (t *Term) lead(ctx context.Context, work func(context.Context, *Term) error) error {
	return t.run(ctx, func(workCtx context.Context) error {
		defer context.AfterFunc(workCtx, t.acquisition.noteStopping)()

		// This note stays after a panic, which thus reaches the caller with its own stack.
		t.failure = "the leader's function did not return"
		err := work(workCtx, t)

		t.failure = ""
		if err != nil && workCtx.Err() == nil && !t.acquisition.isStopping.Load() {
			// The error's text may contain secrets.
			t.failure = "the leader's function returned an error"
		}
		return err
	})
}

// wasLost reports whether a finished term had ended before its resignation. A guarded write can fail
// before a report has announced that.
func (t *Term) wasLost() bool { return t.loss() != errResigned || t.wasOver.Load() }

func (t *Term) resign(events interrupts) (bool, error) {
	in := &wire.ElectionResignRequest{Name: t.election.name, Token: t.Token(), Failed: t.failure != "", Note: t.failure}
	out := &wire.ElectionResignResponse{}
	request := call{method: "/tenure.v1.Elections/Resign", in: in, out: out, cleanup: true, interrupts: events}
	err := t.acquisition.session.do(context.Background(), request)

	t.wasOver.Store(out.GetOutcome() == wire.ElectionResignResponse_NOT_CURRENT)
	return out.GetOutcome() == wire.ElectionResignResponse_RESIGNED, err
}

func leaderOf(term *wire.ElectionTerm) Leader {
	return Leader{term.GetEpoch(), term.GetToken(), term.GetLeader().GetId(), term.GetValue()}
}
