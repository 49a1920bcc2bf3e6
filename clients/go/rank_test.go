// Ranks that follow the application.

package tenure_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

// rankTTL gives a rank function one second.
const rankTTL = 3 * time.Second

type rankFunction = func(context.Context) (int64, error)

func returns(rank int64) rankFunction {
	return func(context.Context) (int64, error) { return rank, nil }
}

func declines(context.Context) (int64, error) {
	return 0, fmt.Errorf("restoring: %w", tenure.ErrIneligible)
}

func fails(context.Context) (int64, error) { return 1, errors.New("no database") }

// rankSource is a rank function whose behaviour a test changes.
type rankSource struct {
	function atomic.Pointer[rankFunction]
	calls    atomic.Int64
	// release ends the calls that hang.
	release func()
}

func newRankSource(function rankFunction) *rankSource {
	source := &rankSource{release: func() {}}
	source.set(function)
	return source
}

func (s *rankSource) read(ctx context.Context) (int64, error) {
	function := *s.function.Load()
	s.calls.Add(1)
	return function(ctx)
}

func (s *rankSource) set(function rankFunction) {
	s.function.Store(&function)
	s.release()
}

// hang makes calls ignore their context until the next change, and then return a rank of 666.
func (s *rankSource) hang(t *testing.T) {
	hanging, release := context.WithCancel(t.Context())
	s.set(func(context.Context) (int64, error) {
		<-hanging.Done()
		return 666, nil
	})
	s.release = release
}

// awaitReadings waits until so many further readings have been taken and sent.
func (s *rankSource) awaitReadings(t *testing.T, count int64) {
	t.Helper()
	target := s.calls.Load() + count + 1
	eventually(t, "the rank is read", func() bool { return s.calls.Load() >= target })
}

// replica is a candidate with a live rank, which waits behind the leader of another client.
type replica struct {
	*rankSource
	db *tenure.Client
	// election belongs to the leader's client.
	election *tenure.Election
	log      logLines
	// updates has each update that was sent: "ineligible", or its rank.
	updates chan string
}

// standBehindLeader returns a waiting replica with rank 100.
func standBehindLeader(t *testing.T, endpoints string, options ...tenure.Option) *replica {
	t.Helper()
	r := &replica{
		rankSource: newRankSource(returns(100)), election: connect(t, endpoints).Election(t.Name()),
		log: make(logLines, 1000), updates: make(chan string, 1000),
	}
	terms, _ := lead(t.Context(), r.election, "primary")
	next(t, terms)

	defaults := []tenure.Option{
		tenure.TTL(rankTTL), tenure.Logger(slog.New(slog.NewTextHandler(r.log, nil))),
		intercept("/UpdateCandidate", func(call exchange) error {
			if update := call.in.(*wire.UpdateCandidateRequest); update.GetIneligible() {
				r.updates <- "ineligible"
			} else {
				r.updates <- fmt.Sprint(update.GetRank())
			}
			return call.pass()
		}),
	}
	r.db = connect(t, endpoints, append(defaults, options...)...)
	background(func() error {
		candidate := tenure.Candidate{ID: "replica", LiveRank: r.read}
		return r.db.Election(t.Name()).Run(t.Context(), candidate, nothing)
	})
	r.awaitRank(t, 100, true)
	return r
}

func (r *replica) awaitRank(t *testing.T, rank int64, isEligible bool) {
	t.Helper()
	eventually(t, fmt.Sprintf("the server has rank %d, eligible: %v", rank, isEligible), func() bool {
		found, err := r.election.Candidates(t.Context())
		return err == nil && len(found) == 1 && found[0].Rank == rank && found[0].Ineligible != isEligible
	})
}

// nextWarning returns the next line of the log that is about the rank.
func (r *replica) nextWarning(t *testing.T) error {
	t.Helper()
	for {
		if line := next(t, r.log); strings.Contains(line, "the rank") {
			return errors.New(line)
		}
	}
}

func TestLiveRankSendsOnlyChanges(t *testing.T) {
	r := standBehindLeader(t, cluster(t))
	r.awaitReadings(t, 1)
	r.set(returns(9000))
	r.awaitRank(t, 9000, true)
	r.awaitReadings(t, 1)
	r.set(declines)
	r.awaitRank(t, 9000, false)

	equal(t, next(t, r.updates), "9000")
	equal(t, next(t, r.updates), "ineligible")
}

func TestFailingRankFunctionIsIneligibleAndLoggedOnce(t *testing.T) {
	r := standBehindLeader(t, cluster(t))
	r.set(fails)
	r.awaitRank(t, 100, false)
	mentions(t, r.nextWarning(t), "no database")
	r.awaitReadings(t, 1)

	// Declining is not logged, and ends the failure.
	r.set(declines)
	r.awaitReadings(t, 1)
	r.set(func(context.Context) (int64, error) { panic("no position") })
	mentions(t, r.nextWarning(t), "panic: no position")

	r.set(returns(101))
	r.awaitRank(t, 101, true)
	equal(t, next(t, r.updates), "ineligible")
	equal(t, next(t, r.updates), "101")
}

func TestLateRankFunctionIsCancelledAndItsResultDiscarded(t *testing.T) {
	r := standBehindLeader(t, cluster(t))
	r.set(func(ctx context.Context) (int64, error) {
		<-ctx.Done()
		return 666, nil
	})
	r.awaitReadings(t, 1)
	mentions(t, r.nextWarning(t), "no result in 1s")

	r.set(returns(101))
	equal(t, next(t, r.updates), "ineligible")
	equal(t, next(t, r.updates), "101")
}

func TestHangingRankFunctionDelaysNoRenewalAndIsNotCalledAgain(t *testing.T) {
	// A cluster on a busy machine can stall for longer than the short TTL allows.
	var renewals atomic.Int64
	r := standBehindLeader(t, tenuretest.New(t).Endpoint(), intercept("/Beat", func(call exchange) error {
		defer renewals.Add(1)
		return call.pass()
	}))
	session, err := r.db.Session(t.Context())
	must(t, err)
	r.hang(t)
	r.awaitRank(t, 100, false)

	calls, target := r.calls.Load(), renewals.Load()+4
	eventually(t, "the session outlives its TTL", func() bool { return renewals.Load() >= target })
	equal(t, session.Remaining() > 0, true)
	equal(t, r.calls.Load(), calls)

	r.set(returns(101))
	equal(t, next(t, r.updates), "ineligible")
	equal(t, next(t, r.updates), "101")
}

func TestHangingRankFunctionDelaysNeitherCloseNorWaitLimit(t *testing.T) {
	// The function leaves the server only 2 s to respond, which a cluster on a busy disk can miss.
	db := connect(t, tenuretest.New(t).Endpoint())
	source := newRankSource(declines)
	source.hang(t)
	stand := func(election *tenure.Election) <-chan error {
		return background(func() error {
			return election.Lead(t.Context(), tenure.Candidate{LiveRank: source.read}, nothing)
		})
	}
	is(t, next(t, stand(db.Election(t.Name()).WithWait(time.Millisecond))), tenure.ErrBusy)

	done := stand(db.Election(t.Name()))
	eventually(t, "the second call hangs", func() bool { return source.calls.Load() == 2 })
	must(t, next(t, background(db.Close)))
	is(t, next(t, done), tenure.ErrClosed)
}

func TestLiveRankIsReadDuringVacancyUntilElected(t *testing.T) {
	// With the TTL of this client, only the vacancy causes readings.
	election := connect(t, cluster(t)).Election(t.Name())
	source := newRankSource(declines)
	elected := background(func() error {
		return election.Lead(t.Context(), tenure.Candidate{LiveRank: source.read}, nothing)
	})
	source.awaitReadings(t, 2)
	source.set(returns(7))
	must(t, next(t, elected))

	// Another candidate's readings measure the time in which the first takes none.
	calls := source.calls.Load()
	other := newRankSource(declines)
	background(func() error { return election.Lead(t.Context(), tenure.Candidate{LiveRank: other.read}, nothing) })
	other.awaitReadings(t, 3)
	equal(t, source.calls.Load(), calls)
}

func TestLiveRankIsSentAgainAfterUpdateWithoutResponse(t *testing.T) {
	loseResponses := intercept("/UpdateCandidate", func(call exchange) error { return cmp.Or(call.pass(), errCut) })
	r := standBehindLeader(t, cluster(t), tenure.Timeout(2*time.Second), loseResponses)
	r.set(returns(9000))
	r.awaitRank(t, 9000, true)
	mentions(t, r.nextWarning(t), "cannot update the rank")

	// The attempts of one update end with its warning, so those that follow belong to the next.
	for len(r.updates) > 0 {
		<-r.updates
	}
	equal(t, next(t, r.updates), "9000")
}

func TestLiveRankContinuesWithoutObserver(t *testing.T) {
	r := standBehindLeader(t, cluster(t), refuseStreams("/Observe"))
	mentions(t, r.nextWarning(t), "cannot observe the election")
	r.set(returns(9000))
	r.awaitRank(t, 9000, true)
}

func TestCandidacyAfterLostSessionStartsWithNewReading(t *testing.T) {
	server := tenuretest.New(t)
	stands := make(chan *wire.CampaignRequest, 100)
	r := standBehindLeader(t, server.Endpoint(), tenure.TTL(time.Minute), intercept("/Stand", func(call exchange) error {
		stands <- call.in.(*wire.CampaignRequest)
		return call.pass()
	}))
	first := next(t, stands)

	r.set(returns(9000))
	server.Advance(2 * time.Minute)
	second := next(t, stands)
	for second.GetSessionId() == first.GetSessionId() {
		second = next(t, stands)
	}
	equal(t, second.GetRank(), 9000)
	equal(t, second.GetLiveRank(), true)
}

func TestCandidateCanBeEncodedAsJSON(t *testing.T) {
	_, err := json.Marshal(tenure.Candidate{})
	must(t, err)
}

// expectAdviceForTwoReadings checks that a warning advises twice the time that it reports, rounded up.
func expectAdviceForTwoReadings(t *testing.T, warning string) {
	t.Helper()
	var took, advised float64
	_, rest, _ := strings.Cut(warning, " took ")
	format := "%fs, so an outdated rank may decide; run `tenure policy election " + t.Name() + " --settle %fs`"
	_, err := fmt.Sscanf(rest, format, &took, &advised)
	must(t, err)

	// The reported time is rounded to a tenth of a second.
	if advised < 2*took-0.1 || advised > 2*took+1.1 {
		t.Fatalf("the advice does not fit the time: %s", warning)
	}
}

func TestRankFunctionTooSlowForTheSettlingPeriodWarnsOnce(t *testing.T) {
	var settle atomic.Int64
	settle.Store(3600)
	r := standBehindLeader(t, cluster(t), intercept("/Leader", func(call exchange) error {
		err := call.pass()
		if call.in.(*wire.ElectionLeaderRequest).GetDetail() {
			call.out.(*wire.ElectionLeaderResponse).Policy = &wire.ElectionPolicy{SettleS: settle.Load()}
		}
		return err
	}))
	warnings := 0
	countWarnings := func() int {
		for len(r.log) > 0 {
			if line := <-r.log; strings.Contains(line, "an outdated rank may decide") {
				expectAdviceForTwoReadings(t, line)
				warnings++
			}
		}
		return warnings
	}

	r.set(func(context.Context) (int64, error) {
		// Two readings exceed one second, however much longer the sleep takes.
		time.Sleep(550 * time.Millisecond)
		return 100, nil
	})
	r.awaitReadings(t, 2)
	equal(t, countWarnings(), 0)

	settle.Store(1)
	eventually(t, "the warning is logged", func() bool { return countWarnings() > 0 })
	r.awaitReadings(t, 2)
	equal(t, countWarnings(), 1)
}
