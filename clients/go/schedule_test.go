// Tests of jobs with a crontab expression: runners, and callers under an outside scheduler.

package tenure_test

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

var everySecond = tenure.Schedule{Cron: "* * * * * *"}

// rarely fires on leap days, so a test is unlikely to meet the start of a slot.
var rarely = tenure.Schedule{Cron: "0 0 29 2 *"}

// serve serves a job in the background. Each run is announced, and then calls the next of these functions, if any is left.
func serve(ctx context.Context, lock *tenure.Lock, schedule tenure.Schedule, steps ...func(context.Context) error) (<-chan tenure.Run, <-chan error) {
	runs := make(chan tenure.Run, 1000)
	return runs, background(func() error {
		return lock.Serve(ctx, schedule, func(ctx context.Context, _ *tenure.Locked, run tenure.Run) error {
			runs <- run
			if len(steps) == 0 {
				return nil
			}
			step := steps[0]
			steps = steps[1:]
			return step(ctx)
		})
	})
}

func untilDone(ctx context.Context) error {
	<-ctx.Done()
	return nil
}

// awaitRunners waits until the job named "job" has so many runners.
func (s *server) awaitRunners(count int) {
	s.t.Helper()
	eventually(s.t, "the job has its runners", func() bool {
		response, err := http.Post("http://"+s.endpoint+"/v1/jobs/inspect", "application/json", strings.NewReader(`{"name": "job"}`))
		must(s.t, err)
		defer response.Body.Close()

		var job struct{ Schedule struct{ Runners []any } }
		must(s.t, json.NewDecoder(response.Body).Decode(&job))
		return response.StatusCode == http.StatusOK && len(job.Schedule.Runners) == count
	})
}

// awaitSlotAfterNow skips runs until one has a slot after the time of this call.
func awaitSlotAfterNow(t *testing.T, runs <-chan tenure.Run) {
	t.Helper()
	for began := time.Now(); !next(t, runs).Slot.After(began); {
	}
}

// scriptedServe stands in for the stream of a runner. It passes on each request, and receives from a channel
// of responses and errors.
type scriptedServe struct {
	grpc.ClientStream
	ctx      context.Context
	requests chan *wire.ServeJobRequest
	script   chan any
}

func (s scriptedServe) SendMsg(request any) error {
	s.requests <- request.(*wire.ServeJobRequest)
	return nil
}

func (s scriptedServe) RecvMsg(message any) error {
	select {
	case step := <-s.script:
		if err, isError := step.(error); isError {
			return err
		}
		proto.Merge(message.(proto.Message), step.(proto.Message))
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func (s scriptedServe) Trailer() metadata.MD { return nil }

func TestTwoRunnersNeverStartASlotTwice(t *testing.T) {
	server := start(t)
	first, _ := serve(t.Context(), connect(t, server.endpoint).Lock("job"), everySecond)
	second, _ := serve(t.Context(), connect(t, server.endpoint).Lock("job"), everySecond)
	server.awaitRunners(2)

	count := len(first) + len(second) + 4
	eventually(t, "further slots have started", func() bool { return len(first)+len(second) >= count })
	started := map[int64]bool{}
	for _, runs := range []<-chan tenure.Run{first, second} {
		for range len(runs) {
			run := <-runs
			equal(t, started[run.Slot.Unix()], false)
			equal(t, run.Cron, everySecond.Cron)
			started[run.Slot.Unix()] = true
		}
	}
}

func TestRunnerContinuesAfterEachKindOfFailure(t *testing.T) {
	server := start(t)
	lines, logger := recordLog()
	db := connect(t, server.endpoint, logger, interceptFirst("/Start", func(exchange) error { return exhausted("QUOTA") }))
	runs, _ := serve(t.Context(), db.Lock("job"), everySecond,
		func(context.Context) error {
			return &tenure.RefusedError{Code: codes.PermissionDenied, Text: "denied to the work"}
		},
		func(context.Context) error { panic("a bug") },
		func(context.Context) error { runtime.Goexit(); return nil },
		untilDone)

	awaitLine(t, lines, "cannot start the job", "no room")
	next(t, runs)
	for _, reason := range []string{"denied to the work", "schedule_test.go", "Goexit"} {
		awaitLine(t, lines, "the job has failed", reason)
		equal(t, next(t, runs).FollowsFailure, true)
	}

	server.cli("break", "job", fmt.Sprint("--token=", lastRun(t, db.Lock("job")).Token))
	awaitLine(t, lines, "the job has failed", "lost")
	next(t, runs)
}

func TestRunnerOutlastsOutagesAndARecovery(t *testing.T) {
	server := start(t)
	server.cli("snapshot", "save", "backup")
	server.kill()
	db := connect(t, server.endpoint)
	runs, _ := serve(t.Context(), db.Lock("job"), everySecond)
	eventually(t, "the runner has met the outage", func() bool { return db.State() == tenure.StateSuspended })
	server.run("http")
	next(t, runs)

	server.kill()
	server.run("http")
	awaitSlotAfterNow(t, runs)

	server.restore()
	awaitSlotAfterNow(t, runs)
}

func TestRunnerReopensItsStreamWithTheLatestDeclaration(t *testing.T) {
	requests, scripts := make(chan *wire.ServeJobRequest, 10), make(chan chan any, 10)
	lines, logger := recordLog()
	db := connect(t, tenuretest.New(t).Endpoint(), logger, tenure.Dialing(grpc.WithChainStreamInterceptor(func(
		ctx context.Context, _ *grpc.StreamDesc, _ *grpc.ClientConn, _ string, _ grpc.Streamer, _ ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		script := make(chan any, 10)
		scripts <- script
		return scriptedServe{ctx: ctx, requests: requests, script: script}, nil
	})))
	serve(t.Context(), db.Lock("job"), tenure.Schedule{Cron: "@daily", TimeZone: "Asia/Tokyo", StartWithin: time.Minute, Retries: 2})

	first := next(t, requests)
	equal(t, first.GetDeclaredIn(), 0)
	equal(t, proto.Equal(first.GetSchedule(), &wire.JobSchedule{Cron: "@daily", TimeZone: "Asia/Tokyo", StartWithinS: 60, Retries: 2}), true)
	script := next(t, scripts)
	script <- &wire.ServeJobResponse{DeclaredIn: 7, Warning: "this clock is behind"}
	script <- &wire.ServeJobResponse{Last: true}
	awaitLine(t, lines, "WARN", "this clock is behind")
	equal(t, next(t, requests).GetDeclaredIn(), 7)

	next(t, scripts) <- status.Error(codes.Unimplemented, "")
	awaitLine(t, lines, "retrying", "upgrade the cluster")
	later := next(t, requests)
	equal(t, later.GetDeclaredIn(), 7)
	equal(t, later.GetUnixMs() > first.GetUnixMs(), true)
}

func TestRunnerEndsAtAnInvalidScheduleOrARefusedUser(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	_, result := serve(t.Context(), connect(t, server.endpoint).Lock("job"), tenure.Schedule{Cron: "61 * * * *"})
	refusedWith(t, next(t, result), "INVALID")

	server.cli("user", "add", "guest:example", "--role", "guest:read:other")
	server.enableAuthentication()
	for password, text := range map[string]string{"mistyped": "authentication failed", "example": "once/job"} {
		_, result := serve(t.Context(), connect(t, server.endpoint, tenure.User("guest", password)).Lock("job"), rarely)
		mentions(t, next(t, result), text)
	}
}

func TestShutdownClosesARunnersStreamAndLetsItsRunFinish(t *testing.T) {
	server := start(t)
	db := connect(t, server.endpoint)
	mayReturn := make(chan struct{})
	runs, result := serve(t.Context(), db.Lock("job"), everySecond, func(context.Context) error {
		<-mayReturn
		return nil
	})
	next(t, runs)

	_, shutdown := beginShutdown(t, db)
	server.awaitRunners(0)
	equal(t, len(result), 0)

	close(mayReturn)
	is(t, next(t, result), tenure.ErrClosed)
	must(t, next(t, shutdown))
	equal(t, lastRun(t, connect(t, server.endpoint).Lock("job")).State, tenure.RunSucceeded)
}

func TestTriggerGivesAManualRunOnBothServers(t *testing.T) {
	real, fake := start(t), tenuretest.New(t)
	for endpoint, trigger := range map[string]func(){
		fake.Endpoint(): func() { fake.Trigger("job") },
		real.endpoint: func() {
			real.awaitRunners(1)
			real.cli("job", "trigger", "job")
		},
	} {
		ctx, cancel := context.WithCancel(t.Context())
		lock := connect(t, endpoint).Lock("job")
		runs, result := serve(ctx, lock, rarely, untilDone)
		trigger()
		equal(t, next(t, runs).Manual, true)

		cancel()
		is(t, next(t, result), context.Canceled)
		equal(t, lastRun(t, lock).State, tenure.RunFailed)
	}
}

func TestTestServerRunsAJobOncePerTrigger(t *testing.T) {
	server := tenuretest.New(t)
	lock := connect(t, server.Endpoint()).Lock("job")
	server.Trigger("job")
	server.Trigger("job")
	runs, _ := serve(t.Context(), lock, everySecond)
	equal(t, next(t, runs).Token < next(t, runs).Token, true)

	_, _, err := lock.DoOnce(t.Context(), tenure.Once{Cron: "@daily"}, returning(nil))
	mentions(t, err, "does not read crontab expressions")
}

func TestManyRunnersLeaveRoomForLocksBehindAProxy(t *testing.T) {
	var opened atomic.Int32
	db := connect(t, start(t).behind("haproxy"), filterStreams(func(message any) bool {
		if _, isServe := message.(*wire.ServeJobResponse); isServe {
			opened.Add(1)
		}
		return true
	}))
	const jobs = 150
	for index := range jobs {
		serve(t.Context(), db.Lock(fmt.Sprint("job", index)), rarely)
	}

	eventually(t, "all streams are open", func() bool { return opened.Load() >= jobs })
	must(t, acquire(t, db.Lock("other")).Release())
}

func TestOnceWithAnExpressionRunsAndThenSkips(t *testing.T) {
	lock := connect(t, start(t).endpoint).Lock("job")
	run := expectRan(t, lock, tenure.Once{Cron: rarely.Cron}, true)
	equal(t, run.Cron, rarely.Cron)
	equal(t, run.Slot.UTC().Format("01-02 15:04"), "02-29 00:00")
	equal(t, expectRan(t, lock, tenure.Once{Cron: rarely.Cron}, false).Token, run.Token)
}

func TestOnceSkipsAPausedJobThatHasNeverRun(t *testing.T) {
	server := start(t)
	lines, logger := recordLog()
	lock := connect(t, server.endpoint, logger).Lock("job")
	serve(t.Context(), lock, rarely)
	server.awaitRunners(1)
	server.cli("job", "pause", "job")

	equal(t, expectRan(t, lock, tenure.Once{Cron: rarely.Cron}, false), tenure.Run{})
	awaitLine(t, lines, "WARN", "paused")
}

func TestOnceWithoutALimitOutlastsAnOutageAtItsStart(t *testing.T) {
	const timeout = 2 * time.Second
	server := start(t)
	server.kill()

	// The outage lasts until each client has sent a check long after its first one has timed out.
	var results []<-chan error
	var late sync.Map
	began := time.Now()
	for name, once := range map[string]tenure.Once{"period": hourly, "cron": {Cron: rarely.Cron}, "slot": {Slot: hourly.Slot}} {
		db := connect(t, server.endpoint, tenure.Timeout(timeout), intercept("/Check", func(call exchange) error {
			if time.Since(began) > 2*timeout {
				late.Store(name, true)
			}
			return call.pass()
		}))
		results = append(results, background(func() error {
			_, _, err := db.Lock(name).DoOnce(t.Context(), once, returning(errJob))
			return err
		}))
	}
	eventually(t, "all callers still check", func() bool { return len(maps.Collect(late.Range)) == len(results) })

	server.run("http")
	for _, result := range results {
		is(t, next(t, result), errJob)
	}
}
