// Tests of jobs that run once per period.

package tenure_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	tenure "example.org/tenure.git/clients/go"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
	"example.org/tenure.git/clients/go/tenuretest"
)

// hourly is in the past, so the server's clock allows it and no test crosses the end of a period.
var hourly = tenure.Once{Per: time.Hour, Slot: time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)}

var hourlyWithRetry = tenure.Once{Per: hourly.Per, Slot: hourly.Slot, Retry: true}

var errJob = errors.New("the disk is full")

// hoursLater returns the settings for a later slot than that of hourly.
func hoursLater(hours time.Duration) tenure.Once {
	return tenure.Once{Per: time.Hour, Slot: hourly.Slot.Add(hours * time.Hour)}
}

func returning(err error) func(context.Context, *tenure.Locked, tenure.Run) error {
	return func(context.Context, *tenure.Locked, tenure.Run) error { return err }
}

// expectRan calls DoOnce with a job that succeeds, and checks whether it ran.
func expectRan(t *testing.T, lock *tenure.Lock, once tenure.Once, want bool) tenure.Run {
	t.Helper()
	called := false
	run, ran, err := lock.DoOnce(t.Context(), once, func(context.Context, *tenure.Locked, tenure.Run) error {
		called = true
		return nil
	})
	must(t, err)
	equal(t, ran, want)
	equal(t, called, want)
	return run
}

func lastRun(t *testing.T, lock *tenure.Lock) tenure.Run {
	t.Helper()
	run, err := lock.LastRun(t.Context())
	must(t, err)
	if run == nil {
		t.Fatal("no run is recorded")
	}
	return *run
}

func refusedWith(t *testing.T, err error, reason string) {
	t.Helper()
	if refused, ok := errors.AsType[*tenure.RefusedError](err); !ok || refused.Reason != reason {
		t.Fatalf("got %v, want a refusal with the reason %s", err, reason)
	}
}

func TestOnceRunsEachSlotOnceOnBothServers(t *testing.T) {
	for _, endpoint := range []string{start(t).endpoint, tenuretest.New(t).Endpoint()} {
		lock := connect(t, endpoint).Lock("job")
		never, err := lock.LastRun(t.Context())
		must(t, err)
		equal(t, never, nil)

		first := expectRan(t, lock, hourly, true)
		equal(t, first.Slot.Unix(), hourly.Slot.Unix())
		equal(t, first.State, tenure.RunSucceeded)
		equal(t, first.PID, int64(os.Getpid()))
		equal(t, expectRan(t, lock, hourly, false), first)

		failed, _, _ := lock.DoOnce(t.Context(), hoursLater(1), returning(errJob))
		equal(t, failed.Attempt, 1)
		equal(t, failed.LastSuccess, first.Finished)
		equal(t, expectRan(t, lock, hourlyWithRetry, false), failed)

		// Weeks start on Thursdays, as 1970 did.
		week := expectRan(t, lock, tenure.Once{Per: 7 * 24 * time.Hour}, true)
		equal(t, week.Slot.UTC().Weekday(), time.Thursday)
	}
}

func TestOncePassesItsSettingsAndTheServersWarningOn(t *testing.T) {
	lines, logger := recordLog()
	db := connect(t, start(t).endpoint, logger)

	daily := tenure.Once{Per: 24 * time.Hour, TimeZone: "Asia/Tokyo", OverdueAfter: 1500 * time.Millisecond}
	run := expectRan(t, db.Lock("job"), daily, true)
	equal(t, run.Slot.UTC().Hour(), 15)
	equal(t, run.TimeZone, daily.TimeZone)
	equal(t, run.OverdueAfter, 2*time.Second)
	equal(t, lastRun(t, db.Lock("job")), run)

	expectRan(t, db.Lock("other"), tenure.Once{Slot: time.Now().Add(time.Minute), OverdueAfter: -1}, true)
	equal(t, lastRun(t, db.Lock("other")).OverdueAfter < 0, true)
	expectRan(t, db.Lock("other"), tenure.Once{Per: time.Hour}, false)
	awaitLine(t, lines, "another period", "once/other")
}

func TestOnceOutlastsAnOutageAtEachStep(t *testing.T) {
	var failures sync.Map
	db := connect(t, tenuretest.New(t).Endpoint(), tenure.Timeout(time.Second), intercept("", func(call exchange) error {
		switch call.in.(type) {
		case *wire.CheckJobRequest, *wire.StartJobRequest, *wire.FinishJobRequest:
			began, _ := failures.LoadOrStore(fmt.Sprintf("%T", call.in), time.Now())
			if time.Since(began.(time.Time)) < 1200*time.Millisecond {
				return errCut
			}
		}
		return call.pass()
	}))

	expectRan(t, db.Lock("job"), hourly, true)
	equal(t, lastRun(t, db.Lock("job")).State, tenure.RunSucceeded)
}

func TestOnceFollowsTheClockOfTheTestServer(t *testing.T) {
	server := tenuretest.New(t)
	lock := connect(t, server.Endpoint()).Lock("job")
	for range 3 {
		expectRan(t, lock, tenure.Once{Per: time.Hour}, true)
		server.Advance(time.Hour)
	}

	_, _, err := lock.DoOnce(t.Context(), tenure.Once{Per: time.Hour, TimeZone: "Asia/Tokyo"}, returning(nil))
	mentions(t, err, "the test server has no time zones")
}

func TestOnceRefusesInvalidSettingsBeforeAnyRequest(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint())
	refuses := func(lock *tenure.Lock, once tenure.Once, text string) {
		t.Helper()
		_, _, err := lock.DoOnce(t.Context(), once, returning(errJob))
		mentions(t, err, text)
	}

	for _, period := range []time.Duration{0, -time.Hour, 3600, 500 * time.Millisecond, 1500 * time.Millisecond} {
		refuses(db.Lock("job"), tenure.Once{Per: period}, "whole number of seconds")
	}
	refuses(db.Lock("job", tenure.Shared()), hourly, "exclusive")
	refuses(db.Lock("job", tenure.Permits(1, 2)), hourly, "exclusive")
	refuses(db.LockAll([]string{"a", "b"}), hourly, "exactly one")
	refuses(db.LockAll(nil), hourly, "exactly one")
	_, _, err := db.Lock("job").DoOnce(t.Context(), hourly, nil)
	mentions(t, err, "nil")
	equal(t, db.State(), "")
}

func TestOnceReturnsTheServersRefusals(t *testing.T) {
	db := connect(t, start(t).endpoint)
	refusal := func(once tenure.Once) error {
		_, ran, err := db.Lock("job").DoOnce(t.Context(), once, returning(nil))
		equal(t, ran, false)
		return err
	}

	mentions(t, refusal(tenure.Once{Slot: time.Unix(-1, 0)}), "1970")
	mentions(t, refusal(tenure.Once{Per: time.Hour, TimeZone: "London"}), "Europe/London")
	refusedWith(t, refusal(tenure.Once{Slot: time.Now().Add(48 * time.Hour)}), "SLOT_IN_FUTURE")

	expectRan(t, db.Lock("job"), hourly, true)
	refusedWith(t, refusal(tenure.Once{Slot: time.Unix(20200101, 0)}), "SLOT_IN_PAST")

	put(t, db, "once/job", "{}")
	refusedWith(t, refusal(hourly), "INVALID_RUN")
}

func TestOnceRepeatsAFailedSlotOnlyWithRetry(t *testing.T) {
	lock := connect(t, cluster(t)).Lock(rand.Text())

	long := fmt.Errorf("%w: %s", errJob, strings.Repeat("€", 200))
	failed, ran, err := lock.DoOnce(t.Context(), hourly, returning(long))
	equal(t, err, long)
	equal(t, ran, true)
	equal(t, failed.State, tenure.RunFailed)
	equal(t, failed.Error, long.Error()[:255])
	equal(t, expectRan(t, lock, hourly, false), failed)

	second := expectRan(t, lock, hourlyWithRetry, true)
	equal(t, second.Attempt, 2)
	equal(t, second.Error, "")
	equal(t, expectRan(t, lock, hourlyWithRetry, false), second)
}

func TestOnceRecordsAJobThatDoesNotReturnNormally(t *testing.T) {
	type caller struct {
		db     *tenure.Client
		cancel func()
	}
	endings := map[string]func(context.Context, caller) error{
		"panic: boom":    func(context.Context, caller) error { panic("boom") },
		"runtime.Goexit": func(context.Context, caller) error { runtime.Goexit(); return nil },
		"canceled":       func(ctx context.Context, c caller) error { c.cancel(); return ctx.Err() },
		"closed":         func(ctx context.Context, c caller) error { _ = c.db.Close(); return ctx.Err() },
	}
	for text, end := range endings {
		t.Run(text, func(t *testing.T) {
			endpoints, name := cluster(t), rand.Text()
			db := connect(t, endpoints)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()

			panicked := make(chan any)
			go func() {
				defer func() { panicked <- recover() }()
				_, _, _ = db.Lock(name).DoOnce(ctx, hourly, func(ctx context.Context, _ *tenure.Locked, _ tenure.Run) error {
					return end(ctx, caller{db, cancel})
				})
			}()
			equal(t, next(t, panicked) == "boom", text == "panic: boom")

			lock := connect(t, endpoints).Lock(name)
			equal(t, lastRun(t, lock).State, tenure.RunFailed)
			mentions(t, errors.New(lastRun(t, lock).Error), text)
			acquire(t, lock)
		})
	}
}

func TestOnceDoesNotOverlapAJobLongerThanItsPeriod(t *testing.T) {
	endpoints, name := cluster(t), rand.Text()
	other := connect(t, endpoints).Lock(name)
	patient := connect(t, endpoints).Lock(name, tenure.Wait(patience))

	var successor <-chan error
	_, _, err := connect(t, endpoints).Lock(name).DoOnce(t.Context(), hourly, func(ctx context.Context, _ *tenure.Locked, own tenure.Run) error {
		// The same slot is skipped without waiting. A later one waits until it ends, or as long as Wait says.
		equal(t, expectRan(t, other, hourly, false), own)
		_, _, err := other.DoOnce(t.Context(), tenure.Once{Per: time.Second}, returning(errJob))
		is(t, err, tenure.ErrBusy)

		awaitWaiters(t, other, 0)
		successor = background(func() error {
			_, _, err := patient.DoOnce(t.Context(), hoursLater(1), returning(errJob))
			return err
		})
		awaitWaiters(t, other, 1)
		return nil
	})
	must(t, err)
	is(t, next(t, successor), errJob)
}

func TestOnceSkipsWhileTheSimultaneousHostStillHoldsTheLock(t *testing.T) {
	for _, options := range [][]tenure.LockOption{nil, {tenure.Wait(0)}} {
		endpoints, name := cluster(t), rand.Text()
		lock := connect(t, endpoints).Lock(name, options...)

		var skipped tenure.Run
		var result <-chan error
		first := connect(t, endpoints, interceptFirst("/Start", func(call exchange) error {
			result = background(func() (err error) {
				skipped, _, err = lock.DoOnce(t.Context(), tenure.Once{Slot: hourly.Slot}, returning(errJob))
				return err
			})
			awaitWaiters(t, lock, 1)
			return call.pass()
		}))

		_, _, err := first.Lock(name).DoOnce(t.Context(), hourly, func(_ context.Context, _ *tenure.Locked, own tenure.Run) error {
			must(t, next(t, result))
			equal(t, skipped, own)
			equal(t, len(inspect(t, lock).Waiters), 0)
			return nil
		})
		must(t, err)
	}
}

func TestOnceWithRetrySkipsAfterItsWaitOnlyIfTheSlotIsRunning(t *testing.T) {
	server := tenuretest.New(t)
	other := connect(t, server.Endpoint()).Lock("job", tenure.Wait(0))

	_, _, err := connect(t, server.Endpoint()).Lock("job").DoOnce(t.Context(), hourly, func(_ context.Context, _ *tenure.Locked, own tenure.Run) error {
		equal(t, expectRan(t, other, hourlyWithRetry, false), own)

		server.BreakLock("job", "drill")
		acquire(t, other)
		_, _, err := other.DoOnce(t.Context(), hourlyWithRetry, returning(errJob))
		is(t, err, tenure.ErrBusy)
		return nil
	})
	mentions(t, err, "drill")
}

func TestOnceSurvivesLostAndLateWrites(t *testing.T) {
	endpoints := cluster(t)
	first, _, _ := strings.Cut(endpoints, ",")
	late, err := grpc.NewClient(strings.TrimPrefix(first, "http://"), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	defer late.Close()

	for _, executed := range []bool{true, false} {
		var writes []exchange
		lossy := intercept("", func(call exchange) error {
			// The first copy of the start is lost. So is that of the result, and then the start arrives late.
			_, isStart := call.in.(*wire.StartJobRequest)
			_, isFinish := call.in.(*wire.FinishJobRequest)
			if !(isStart && len(writes) == 0 || isFinish && len(writes) == 1) {
				return call.pass()
			}
			writes = append(writes, call)
			if executed {
				must(t, call.pass())
			}
			if len(writes) == 2 {
				// The client may have closed the connection of the first copy by now.
				must(t, late.Invoke(t.Context(), "/tenure.v1.Jobs/Start", writes[0].in, &wire.StartJobResponse{}))
			}
			return errCut
		})
		db, name := connect(t, endpoints, lossy), rand.Text()

		run := expectRan(t, db.Lock(name), hourlyWithRetry, true)

		equal(t, len(writes), 2)
		equal(t, run.Attempt, 1)
		equal(t, lastRun(t, db.Lock(name)), run)
	}
}

func TestOnceCancelledDuringTheFirstWriteUsesTheSlotOnlyIfItWasWritten(t *testing.T) {
	for _, executed := range []bool{true, false} {
		ctx, cancel := context.WithCancel(t.Context())
		lock := connect(t, cluster(t), interceptFirst("/Start", func(call exchange) error {
			if executed {
				must(t, call.pass())
			}
			cancel()
			return errCut
		})).Lock(rand.Text())

		_, ran, err := lock.DoOnce(ctx, hourly, returning(errJob))
		is(t, err, context.Canceled)
		equal(t, ran, false)

		run := expectRan(t, lock, hourly, !executed)
		equal(t, strings.Contains(run.Error, "not started"), executed)
	}
}

func TestOnceSkipsASlotThatWasStartedAfterItsCheck(t *testing.T) {
	endpoints, name := cluster(t), rand.Text()
	var other tenure.Run
	lock := connect(t, endpoints, interceptFirst("/Check", func(call exchange) error {
		err := call.pass()
		other = expectRan(t, connect(t, endpoints).Lock(name), hourly, true)
		return err
	})).Lock(name)

	skipped := expectRan(t, lock, hourly, false)
	equal(t, skipped, other)
}

func TestOnceAfterALostGrantLeavesTheSuccessorsRecord(t *testing.T) {
	server := tenuretest.New(t)
	other := connect(t, server.Endpoint()).Lock("job")

	var retried tenure.Run
	_, ran, err := connect(t, server.Endpoint()).Lock("job").DoOnce(t.Context(), hourly, func(ctx context.Context, _ *tenure.Locked, _ tenure.Run) error {
		server.BreakLock("job", "drill")
		next(t, ctx.Done())
		equal(t, expectRan(t, other, hourly, false).State, tenure.RunStarted)
		retried = expectRan(t, other, hourlyWithRetry, true)
		return nil
	})

	mentions(t, err, "drill")
	equal(t, ran, true)
	equal(t, lastRun(t, other), retried)
}

func TestOnceOnlyWarnsIfTheResultCannotBeRecorded(t *testing.T) {
	server := tenuretest.New(t)
	lines, logger := recordLog()
	db := connect(t, server.Endpoint(), logger, intercept("/Finish", func(call exchange) error {
		server.BreakLock("job", "drill")
		return call.pass()
	}))

	run, _, err := db.Lock("job").DoOnce(t.Context(), hourly, returning(nil))

	must(t, err)
	equal(t, run.State, tenure.RunSucceeded)
	equal(t, lastRun(t, db.Lock("job")).State, tenure.RunStarted)
	awaitLine(t, lines, "cannot record", "name=job")
}

func TestOnceStartsNothingAfterAPauseThatOutlastsTheGrant(t *testing.T) {
	server := tenuretest.New(t)
	lock := connect(t, server.Endpoint(), interceptFirst("/Start", func(call exchange) error {
		defer server.Advance(time.Hour)
		return call.pass()
	})).Lock("job")

	_, ran, err := lock.DoOnce(t.Context(), hourly, returning(errJob))
	mentions(t, err, "lost")
	equal(t, ran, false)
}

func TestOnceNamesTheKeyThatAUserMayNotAccess(t *testing.T) {
	server := start(t, "--bcrypt-cost=4")
	server.cli("user", "add", "root:example", "--role", "root")
	users := map[string]string{"none": "readwrite:other", "reader": "read:once/job", "writer": "readwrite:once/job"}
	for user, permission := range users {
		server.cli("user", "add", user+":example", "--role", user+":"+permission)
		server.cli("grant", user, "lock", "job")
	}
	server.cli("auth", "enable")
	lockOf := func(user string) *tenure.Lock {
		return connect(t, server.endpoint, tenure.User(user, "example")).Lock("job")
	}

	for _, user := range []string{"none", "reader"} {
		_, ran, err := lockOf(user).DoOnce(t.Context(), hourly, returning(nil))
		mentions(t, err, "once/job")
		mentions(t, err, "read and write permission")
		equal(t, ran, false)
	}
	expectRan(t, lockOf("writer"), hourly, true)
	equal(t, lastRun(t, lockOf("reader")).State, tenure.RunSucceeded)
}
