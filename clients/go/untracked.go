// Acquisitions in a cluster below feature level 5, which sends no reports. Each grant is followed by a
// stream of its own.

package tenure

import (
	"cmp"
	"context"
	"errors"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// followAfter spares short grants the cost of a stream.
const followAfter = 100 * time.Millisecond

// followLock loses the grant as soon as the server shows anything else for this lock.
func (a *acquisition) followLock(name, owner string) {
	if !sleep(a.life, followAfter) {
		return
	}

	events := stream[wire.LockEvent]{
		method:       "/tenure.v1.Locks/Follow",
		cluster:      a.session.cluster,
		servesGrants: true,
		request:      always(&wire.FollowLockRequest{Name: name, SessionId: a.session.id, OwnerId: owner}),
		handle: func(event *wire.LockEvent) error {
			if ended := event.GetEnded(); ended != nil {
				a.lose(strings.TrimSpace(strings.ToLower(ended.GetHow().String()) + " " + ended.GetReason()))
				return errStop
			}
			if event.GetQueued() != nil || event.GetGranted() != nil && event.GetGranted().GetToken() != a.token {
				a.lose(serverEnded)
				return errStop
			}

			if request := event.GetReleaseRequested(); request != nil {
				a.session.lock.Lock()
				defer a.session.lock.Unlock()
				a.ask(request, request.GetReason())
			}
			return nil
		},
	}
	a.streamEnded(events.follow(a.life, a.session.client))
}

// followCampaign sends nil when the candidate starts to wait, and its term when it is elected. It then
// loses the term as soon as the server shows anything else.
func (a *acquisition) followCampaign(request *wire.CampaignRequest, states chan<- *wire.CampaignEvent_Elected) error {
	var token int64
	waits := sync.OnceFunc(func() { states <- nil })
	answered := true
	events := stream[wire.CampaignEvent]{
		method:       "/tenure.v1.Elections/Campaign",
		cluster:      a.session.cluster,
		servesGrants: true,
		request: func() (proto.Message, error) {
			a.attempts.uncertain = a.attempts.uncertain || !answered
			answered = false
			return request, nil
		},
		handle: func(event *wire.CampaignEvent) error {
			answered = true
			if ended := event.GetEnded(); ended != nil {
				a.lose(whyEnded(ended))
				return errStop
			}
			if term := event.GetElected(); term != nil && token == 0 {
				token = term.GetToken()
				states <- term
			} else if term != nil && term.GetToken() != token || event.GetWaiting() != nil && token != 0 {
				a.lose("the term ended while the client was disconnected")
				return errStop
			} else if token == 0 {
				waits()
			}

			a.session.lock.Lock()
			defer a.session.lock.Unlock()
			if handover := event.GetHandoverRequested(); handover != nil {
				a.ask(handover, handover.GetToCandidateId())
			} else if event.GetHandoverEnded() != nil {
				a.retract()
			}
			return nil
		},
	}
	err := events.follow(a.life, a.session.client)
	a.attempts.uncertain = a.attempts.uncertain || !answered
	return err
}

// streamEnded loses a grant that can no longer be followed.
func (a *acquisition) streamEnded(err error) {
	if err != nil && !errors.Is(err, ErrClosed) {
		a.lose(err.Error())
	}
}

// campaign waits until an untracked candidate is elected. Its stream goes on until the term ends.
func (a *acquisition) campaign(ctx context.Context, request *wire.CampaignRequest, giveUp moment, onQueued func()) (*wire.CampaignEvent_Elected, error) {
	states := make(chan *wire.CampaignEvent_Elected, 2)
	failure := make(chan error, 1)
	a.streams.Go(func() {
		err := a.session.loseIfGone(a.life, a.followCampaign(request, states))
		a.streamEnded(err)
		failure <- err
	})

	// However short the time limit, the server gets the time to respond once.
	limit := time.After(giveUp.until() + a.session.client.timeout)
	for {
		select {
		case elected := <-states:
			if elected != nil {
				return elected, nil
			}
			onQueued()
			limit = time.After(giveUp.until())
		case err := <-failure:
			return nil, cmp.Or(err, errRestart)
		case <-limit:
			return nil, notElected(request.GetName())
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// leaveUntracked ends an untracked acquisition in any state.
func (a *acquisition) leaveUntracked() error {
	request := call{cleanup: true}
	if a.isCandidacy() {
		request.method, request.out = "/tenure.v1.Elections/Withdraw", &wire.WithdrawResponse{}
		request.in = &wire.WithdrawRequest{Name: a.name(), SessionId: a.session.id, CandidateId: a.claims[0].candidate}
	} else {
		request.method, request.out = "/tenure.v1.Locks/Leave", &wire.LeaveLockResponse{}
		request.in = &wire.LeaveLockRequest{Names: a.names(), SessionId: a.session.id, OwnerId: a.owner}
	}
	return a.session.do(context.Background(), request)
}

// leaveAgain ends what a request may have started that arrived after the first end.
func (a *acquisition) leaveAgain() {
	pauses := []time.Duration{time.Second}
	// The next candidacy with this ID has to wait for this; the owner ID of a lock is never reused.
	if !a.isCandidacy() {
		pauses = append(pauses, a.session.deadline().ttl)
	}

	for _, pause := range pauses {
		for sleep(a.session.life, pause) && isOutage(a.leave()) {
			pause = time.Second
		}
	}
}

func whyEnded(ended *wire.CampaignEvent_Ended) string {
	how := ended.GetEnd().String()
	if ended.GetReason() != wire.CampaignEvent_Ended_TERM_ENDED {
		how = ended.GetReason().String()
	}
	how = strings.ReplaceAll(strings.ToLower(how), "_", " ")
	return strings.TrimSpace("the term ended: " + how + " " + ended.GetNote())
}
