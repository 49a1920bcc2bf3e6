// Ranks that follow the application. docs/internals/holder-protocol.md specifies them under "Live ranks".

package tenure

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// vacantInterval is the time between two readings while the election is vacant.
const vacantInterval = 500 * time.Millisecond

// quickReading is the time up to which a reading suits any settling period.
const quickReading = 500 * time.Millisecond

// finalLimit is the time that a candidate's FinalRank function has.
const finalLimit = time.Minute

// ErrIneligible is returned by a candidate's LiveRank or FinalRank function to decline. Unlike other
// errors, it is not logged.
var ErrIneligible = errors.New("the candidate is ineligible")

// Decline returns an ErrIneligible with a reason, which every reader of the election sees.
func Decline(reason string) error { return declined(reason) }

type declined string

func (d declined) Error() string { return string(d) }
func (declined) Unwrap() error   { return ErrIneligible }

// updateSequence numbers the updates of all candidacies, so that a delayed update cannot block those of
// a later candidacy.
var updateSequence atomic.Int64

// reading is the result of one call of a rank function. The zero value is ineligible.
type reading struct {
	rank       int64
	isEligible bool
	// reason is what the function has passed to Decline.
	reason string
}

type rankFunction = func(context.Context) (int64, error)

// liveRank reads a rank function for successive candidacies. One goroutine uses it at a time.
type liveRank struct {
	election *Election
	function rankFunction
	// final is nil if function also gives the final ranks.
	final func(context.Context, int64) (int64, error)
	// abandoned delivers when the last call returns, if its result was not awaited.
	abandoned <-chan error
	// isFailing is set from a logged failure until the function returns in time.
	isFailing bool
	// isUnconfirmed is set if the last update got no response. It may still be applied, also to a later
	// candidacy.
	isUnconfirmed bool
	// wasTooSlow is set by the warning about the settling period, which has its own goroutine.
	wasTooSlow atomic.Bool
}

// newLiveRank returns nil if the candidate has a fixed rank.
func (e *Election) newLiveRank(candidate Candidate) *liveRank {
	if candidate.LiveRank == nil {
		return nil
	}
	return &liveRank{election: e, function: candidate.LiveRank, final: candidate.FinalRank}
}

// campaign waits until a candidate is elected, and keeps its rank up to date meanwhile.
func (r *liveRank) campaign(ctx context.Context, a *acquisition, request *wire.CampaignRequest, giveUp moment) (*wire.CampaignEvent_Elected, error) {
	// A function that hangs must not use up much more than the limit of the wait.
	first := r.read(ctx, r.function, min(a.session.deadline().ttl/3, max(giveUp.until(), overrun)))
	request.Rank, request.Ineligible, request.LiveRank = first.rank, !first.isEligible, true
	request.DeclineReason = first.reason

	questions := make(chan int64, 1)
	a.session.lock.Lock()
	a.questions = questions
	a.session.lock.Unlock()

	var tasks sync.WaitGroup
	defer tasks.Wait()
	waiting, stop := context.WithCancel(ctx)
	defer stop()

	return a.awaitTerm(ctx, request, giveUp, sync.OnceFunc(func() {
		vacancies := make(chan bool)
		tasks.Go(func() { r.observe(waiting, vacancies) })
		tasks.Go(func() { r.follow(waiting, a.session, request.GetCandidateId(), first, vacancies, questions) })
	}))
}

// observe sends whether the election is vacant, at each change, until the context ends.
func (r *liveRank) observe(ctx context.Context, vacancies chan<- bool) {
	for event, err := range r.election.Observe(ctx) {
		if err != nil && ctx.Err() == nil {
			r.log("cannot observe the election; the rank is not read at a vacancy", err)
		}

		if err != nil || event.Kind == Vacant || event.Kind == Started {
			select {
			case vacancies <- event.Kind == Vacant:
			case <-ctx.Done():
			}
		}
	}
}

// follow takes readings until the context ends, and sends those that are final or differ from the server's.
func (r *liveRank) follow(ctx context.Context, session *Session, id string, sent reading, vacancies <-chan bool, questions <-chan int64) {
	var checks sync.WaitGroup
	defer checks.Wait()

	// finalFor is the ended epoch for which the sent reading is final, or nil.
	var finalFor *int64
	isVacant := false
	lastRead := now()
	for {
		limit := session.deadline().ttl / 3
		interval := limit
		if isVacant {
			interval = min(limit, vacantInterval)
		}

		var question int64
		select {
		case <-ctx.Done():
		case question = <-questions:
		case <-time.After(lastRead.after(interval).until()):
		case isVacant = <-vacancies:
			if !isVacant {
				continue
			}
		}

		lastRead = now()
		epoch, isAwaited := r.awaitedEpoch(ctx)
		isFinal := isAwaited && (finalFor == nil || *finalFor != epoch)
		function := r.function
		if isFinal && r.final != nil {
			function = func(ctx context.Context) (int64, error) { return r.final(ctx, epoch) }
			limit = finalLimit
		}

		began := now()
		latest := r.read(ctx, function, limit)
		if ctx.Err() != nil {
			return
		}
		if took := began.elapsed(); !isAwaited && latest.isEligible && took > quickReading && !r.wasTooSlow.Load() {
			checks.Go(func() { r.warnIfTooSlow(ctx, took) })
		}

		switch {
		case isFinal && latest.isEligible:
			finalFor = &epoch
		case latest != sent && finalFor != nil:
			// This update withdraws the report, so the next reading is due at once.
			finalFor = nil
			lastRead = lastRead.after(-interval)
		case latest == sent && !r.isUnconfirmed && question == 0:
			continue
		}
		r.send(ctx, session, id, latest, finalFor, question)
		sent = latest
	}
}

// awaitedEpoch returns the ended epoch, if the election is known to wait for final ranks.
func (r *liveRank) awaitedEpoch(ctx context.Context) (epoch int64, isAwaited bool) {
	in, out := &wire.ElectionLeaderRequest{Name: r.election.name}, &wire.ElectionLeaderResponse{}
	err := r.election.client.do(ctx, call{method: "/tenure.v1.Elections/Leader", in: in, out: out})
	return out.GetTerm().GetEpoch(), err == nil && out.GetAwaitsReports()
}

// warnIfTooSlow warns once if a reading that took this long could miss the settling period.
// If the leader fails during a reading, that one and the next must end within the period.
// With a quorum, no outdated rank decides.
func (r *liveRank) warnIfTooSlow(ctx context.Context, took time.Duration) {
	client, name := r.election.client, r.election.name
	in, out := &wire.ElectionLeaderRequest{Name: name, Detail: true}, &wire.ElectionLeaderResponse{}
	if client.do(ctx, call{method: "/tenure.v1.Elections/Leader", in: in, out: out}) != nil || out.GetPolicy().GetQuorum() > 0 {
		return
	}

	settle, needed := out.GetPolicy().GetSettleS(), roundUp(2*took, time.Second)
	if 0 < settle && settle < needed && !r.wasTooSlow.Swap(true) {
		client.log(slog.LevelWarn, fmt.Sprintf(
			"reading the rank for election %s took %.1fs, so an outdated rank may decide; "+
				"run `tenure policy election %s --settle %ds`", name, took.Seconds(), name, needed))
	}
}

// read takes a reading, which is ineligible if the limit passes or the context ends first.
func (r *liveRank) read(ctx context.Context, function rankFunction, limit time.Duration) reading {
	rank, err := r.call(ctx, function, limit)
	if ctx.Err() != nil {
		return reading{}
	}

	hasFailed := err != nil && !errors.Is(err, ErrIneligible)
	if hasFailed && !r.isFailing {
		r.log("the rank function failed; the candidate is ineligible", err)
	}
	r.isFailing = hasFailed

	if err != nil {
		reason, _ := errors.AsType[declined](err)
		return reading{reason: strings.ToValidUTF8(string(reason), "?")}
	}
	return reading{rank: rank, isEligible: true}
}

// call calls a function, unless the previous call of either has not returned.
func (r *liveRank) call(ctx context.Context, function rankFunction, limit time.Duration) (int64, error) {
	if ctx.Err() != nil {
		return 0, context.Cause(ctx)
	}
	if r.abandoned != nil {
		select {
		case <-r.abandoned:
			r.abandoned = nil
		default:
			return 0, errors.New("its previous call has not returned")
		}
	}

	bounded, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	var rank int64
	returned := isolated(func() (err error) {
		rank, err = function(bounded)
		return err
	})

	select {
	case err := <-returned:
		if bounded.Err() == nil {
			return rank, err
		}
	case <-bounded.Done():
		r.abandoned = returned
	}
	return 0, fmt.Errorf("no result in %v", limit)
}

// send passes a reading to the server. The epoch is nil unless the reading is final.
func (r *liveRank) send(ctx context.Context, session *Session, id string, latest reading, endedEpoch *int64, question int64) {
	in := &wire.UpdateCandidateRequest{
		Name: r.election.name, SessionId: session.id, CandidateId: id,
		Seq: updateSequence.Add(1), Ineligible: new(!latest.isEligible), EndedEpoch: endedEpoch,
		DeclineReason: latest.reason, Question: question,
	}
	if latest.isEligible {
		in.Rank = new(latest.rank)
	}

	out := &wire.UpdateCandidateResponse{}
	err := session.request(ctx, call{method: "/tenure.v1.Elections/UpdateCandidate", in: in, out: out})
	if err != nil && ctx.Err() == nil && !r.isUnconfirmed {
		r.log("cannot update the rank", err)
	}
	r.isUnconfirmed = err != nil
}

func (r *liveRank) log(message string, err error) {
	r.election.client.log(slog.LevelWarn, message, "name", r.election.name, "error", err)
}
