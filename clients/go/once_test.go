// Tests of jobs that run once per period.

package tenure_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	"example.org/tenure.git/clients/go/tenuretest"
)

// hourly is in the past, so the server's clock allows it and no test crosses the end of a period.
var hourly = tenure.Once{Per: time.Hour, Slot: time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)}

var hourlyWithRetry = tenure.Once{Per: hourly.Per, Slot: hourly.Slot, Retry: true}

var errJob = errors.New("the disk is full")

// clockAt returns the settings for an hourly job on a machine whose clock shows this time after hourly.Slot.
func clockAt(offset time.Duration) tenure.Once {
	return tenure.Once{Per: time.Hour}.Shifted(time.Until(hourly.Slot.Add(offset)))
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

func TestOnceRunsEachPeriodOnce(t *testing.T) {
	lock := connect(t, cluster(t)).Lock(rand.Text())

	first := expectRan(t, lock, clockAt(time.Minute), true)
	equal(t, first.Slot.Unix(), hourly.Slot.Unix())
	equal(t, first.State, tenure.RunSucceeded)
	equal(t, first.PID, int64(os.Getpid()))
	equal(t, expectRan(t, lock, clockAt(50*time.Minute), false), first)
	// The first run may have been started by hand.
	equal(t, lastRun(t, lock).Triggered.Sub(hourly.Slot).Round(time.Minute), 50*time.Minute)

	second := expectRan(t, lock, clockAt(61*time.Minute), true)
	equal(t, second.Attempt, 1)
	equal(t, expectRan(t, lock, hourlyWithRetry, false), second)

	// Slots of other periods are compared as times. Weeks start on Thursdays, as 1970 did.
	expectRan(t, lock, tenure.Once{Per: 24 * time.Hour}.Shifted(time.Until(hourly.Slot.Add(5*time.Hour))), false)
	week := expectRan(t, lock, tenure.Once{Per: 7 * 24 * time.Hour}, true)
	equal(t, week.Slot.UTC().Weekday(), time.Thursday)
}

func TestOnceFollowsTheClockOfTheTestServer(t *testing.T) {
	server := tenuretest.New(t)
	lock := connect(t, server.Endpoint()).Lock("job")
	for range 3 {
		expectRan(t, lock, tenure.Once{Per: time.Hour}, true)
		server.Advance(time.Hour)
	}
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
	refuses(db.Lock("job"), tenure.Once{Slot: time.Unix(-1, 0)}, "1970")
	refuses(db.Lock("job"), tenure.Once{Per: time.Hour, TimeZone: "London"}, "Europe/London")
	refuses(db.Lock("job"), tenure.Once{Per: time.Hour, TimeZone: "Local"}, "all hosts")
	refuses(db.Lock("job"), tenure.Once{Slot: time.Unix(time.Now().UnixMilli(), 0)}, "9999")
	refuses(db.Lock("job", tenure.Shared()), hourly, "exclusive")
	refuses(db.Lock("job", tenure.Permits(1, 2)), hourly, "exclusive")
	refuses(db.LockAll([]string{"a", "b"}), hourly, "exactly one")
	refuses(db.LockAll(nil), hourly, "exactly one")
	_, _, err := db.Lock("job").DoOnce(t.Context(), hourly, nil)
	mentions(t, err, "nil")
	equal(t, db.State(), "")
}

func TestOnceRefusesAClockFarInTheFuture(t *testing.T) {
	lock := connect(t, cluster(t)).Lock(rand.Text())

	future := time.Now().Add(48 * time.Hour)
	for _, once := range []tenure.Once{tenure.Once{Per: time.Hour}.Shifted(48 * time.Hour), {Slot: future}} {
		_, ran, err := lock.DoOnce(t.Context(), once, returning(nil))
		mentions(t, err, "ahead of the server's clock")
		refusedWith(t, err, "SLOT_IN_FUTURE")
		equal(t, ran, false)
	}

	expectRan(t, lock, tenure.Once{Per: time.Second}, true)
	expectRan(t, lock, tenure.Once{Per: time.Second}.Shifted(4*time.Minute), true)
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
		equal(t, expectRan(t, other, clockAt(time.Minute), false), own)
		_, _, err := other.DoOnce(t.Context(), tenure.Once{Per: time.Second}, returning(errJob))
		is(t, err, tenure.ErrBusy)

		awaitWaiters(t, other, 0)
		successor = background(func() error {
			_, _, err := patient.DoOnce(t.Context(), tenure.Once{Per: time.Hour, Slot: hourly.Slot.Add(time.Hour)}, returning(errJob))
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
		db := connect(t, endpoints)
		held := acquire(t, db.Lock(name))
		lock := connect(t, endpoints).Lock(name, options...)

		var run tenure.Run
		result := background(func() (err error) {
			run, _, err = lock.DoOnce(t.Context(), tenure.Once{Slot: hourly.Slot}, returning(errJob))
			return err
		})
		awaitWaiters(t, db.Lock(name), 1)
		put(t, db, "once/"+name, tenure.Run{Slot: hourly.Slot, State: tenure.RunStarted, Token: held.Token()}.Encode())

		must(t, next(t, result))
		equal(t, run.Token, held.Token())
		equal(t, len(inspect(t, lock).Waiters), 0)
	}
}

func TestOnceReadsTheRecordAgainAfterATimeout(t *testing.T) {
	for _, state := range []string{"running", "interrupted", "previous", "succeeded"} {
		t.Run(state, func(t *testing.T) {
			t.Parallel()
			server := tenuretest.New(t)
			db := connect(t, server.Endpoint())
			record := tenure.Run{Slot: hourly.Slot, State: tenure.RunStarted, Token: acquire(t, db.Lock("job")).Token()}
			switch state {
			case "interrupted":
				record.Token++
			case "previous":
				record.Slot = hourly.Slot.Add(-time.Hour)
			case "succeeded":
				record.State, record.Token = tenure.RunSucceeded, 0
			}

			// The record appears after the first read, and polls fail.
			var reads atomic.Int32
			hidden := intercept("/Range", func(call exchange) error {
				switch reads.Add(1) {
				case 1:
					defer put(t, db, "once/job", record.Encode())
				case 2:
					<-call.ctx.Done()
					return errCut
				default:
					if len(inspect(t, db.Lock("job")).Waiters) > 0 {
						return errCut
					}
				}
				return call.pass()
			})
			lock := connect(t, server.Endpoint(), hidden).Lock("job", tenure.Wait(0))

			run, ran, err := lock.DoOnce(t.Context(), hourlyWithRetry, returning(errJob))
			equal(t, ran, false)
			if state == "interrupted" || state == "previous" {
				is(t, err, tenure.ErrBusy)
				return
			}
			must(t, err)
			equal(t, run.State, record.State)
		})
	}
}

func TestOnceCountsAttemptsFromAnyRecord(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint())
	for stored, want := range map[int64]int64{-1: 2, 0: 2, 2: 3, math.MaxInt64: math.MaxInt64} {
		put(t, db, "once/job", tenure.Run{Slot: hourly.Slot, State: tenure.RunFailed, Attempt: stored}.Encode())
		equal(t, expectRan(t, db.Lock("job"), hourlyWithRetry, true).Attempt, want)
	}
}

func TestOnceSurvivesLostAndLateWrites(t *testing.T) {
	endpoints := cluster(t)
	first, _, _ := strings.Cut(endpoints, ",")
	late, err := grpc.NewClient(strings.TrimPrefix(first, "http://"), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must(t, err)
	defer late.Close()

	for _, executed := range []bool{true, false} {
		var writes []exchange
		lossy := intercept("/Txn", func(call exchange) error {
			// The first copy of the start is lost. So is that of the result, and then the start arrives late.
			text := call.in.(*etcd.TxnRequest).String()
			if len(writes) > 0 && (len(writes) > 1 || !strings.Contains(text, "succeeded")) {
				return call.pass()
			}
			writes = append(writes, call)
			if executed {
				must(t, call.pass())
			}
			if len(writes) == 2 {
				// The client may have closed the connection of the first copy by now.
				must(t, late.Invoke(t.Context(), "/etcdserverpb.KV/Txn", writes[0].in, &etcd.TxnResponse{}))
			}
			return errCut
		})
		db, name := connect(t, endpoints, lossy), rand.Text()

		run := expectRan(t, db.Lock(name), hourlyWithRetry, true)

		equal(t, len(writes), 2)
		equal(t, run.Attempt, 1)
		equal(t, lastRun(t, db.Lock(name)), run)
		stored, err := db.KV().Get(t.Context(), "once/"+name)
		must(t, err)
		equal(t, stored.Version, 2)
	}
}

func TestOnceCancelledDuringTheFirstWriteUsesTheSlotOnlyIfItWasWritten(t *testing.T) {
	for _, executed := range []bool{true, false} {
		ctx, cancel := context.WithCancel(t.Context())
		lock := connect(t, cluster(t), interceptFirst("/Txn", func(call exchange) error {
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

func TestOnceDecidesAgainIfTheKeyChangesBeforeTheWrite(t *testing.T) {
	endpoints, name := cluster(t), rand.Text()
	operator := connect(t, endpoints)
	lock := connect(t, endpoints, interceptFirst("/Txn", func(call exchange) error {
		put(t, operator, "once/"+name, tenure.Run{Slot: hourly.Slot, State: tenure.RunSucceeded, Host: "operator"}.Encode())
		return call.pass()
	})).Lock(name)

	equal(t, expectRan(t, lock, hourly, false).Host, "operator")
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

// lineWriter passes on each log record.
type lineWriter chan string

func (w lineWriter) Write(line []byte) (int, error) {
	w <- string(line)
	return len(line), nil
}

func TestOnceOnlyWarnsIfTheResultCannotBeRecorded(t *testing.T) {
	server := tenuretest.New(t)
	lines := make(lineWriter, 100)
	var grant *tenure.Locked
	db := connect(t, server.Endpoint(), tenure.Logger(slog.New(slog.NewTextHandler(lines, nil))), intercept("/Txn", func(call exchange) error {
		if grant != nil {
			server.BreakLock("job", "drill")
			next(t, grant.Lost())
		}
		return call.pass()
	}))

	run, _, err := db.Lock("job").DoOnce(t.Context(), hourly, func(_ context.Context, held *tenure.Locked, _ tenure.Run) error {
		grant = held
		return nil
	})

	must(t, err)
	equal(t, run.State, tenure.RunSucceeded)
	equal(t, lastRun(t, db.Lock("job")).State, tenure.RunStarted)
	eventually(t, "a warning names the key", func() bool { return strings.Contains(next(t, lines), "key=once/job") })
}

// A caller stops before or after one of its five requests, or in its job. It loses its lock, and two
// others with different clocks call. To them it looks killed; then it continues as after a pause.
func TestOnceNeverStartsAPeriodTwiceWhereverACallerStops(t *testing.T) {
	const points = 11
	for stopAt := 1; stopAt <= points; stopAt++ {
		t.Run(fmt.Sprint(stopAt), func(t *testing.T) {
			server := tenuretest.New(t)
			var starts [2]atomic.Int32
			call := func(db *tenure.Client, offset time.Duration, inJob func()) error {
				_, _, err := db.Lock("job").DoOnce(t.Context(), clockAt(offset), func(_ context.Context, _ *tenure.Locked, run tenure.Run) error {
					starts[run.Slot.Sub(hourly.Slot)/time.Hour].Add(1)
					inJob()
					return nil
				})
				return err
			}
			others := func(offsets ...time.Duration) {
				var group sync.WaitGroup
				for _, offset := range offsets {
					db := connect(t, server.Endpoint())
					group.Go(func() {
						if err := call(db, offset, func() {}); err != nil {
							t.Error(err)
						}
					})
				}
				group.Wait()
			}

			reached := 0
			point := func() {
				if reached++; reached == stopAt {
					server.BreakLock("job", "stopped")
					others(time.Minute, 50*time.Minute)
				}
			}
			stopping := func(call exchange) error {
				point()
				defer point()
				return call.pass()
			}
			var db *tenure.Client
			var hasRead atomic.Bool
			reading := func(call exchange) error {
				// The number of polls during the wait varies, so they are not counted.
				if hasRead.Swap(true) && !db.IsUnderGrant(call.ctx) {
					return call.pass()
				}
				return stopping(call)
			}
			db = connect(t, server.Endpoint(), intercept("/Range", reading), intercept("/Inspect", stopping), intercept("/Txn", stopping))
			_ = call(db, 30*time.Minute, point)

			equal(t, reached >= stopAt, true)
			// Points 8 and 9 follow the recorded start. At 8, the caller may or may not notice its loss.
			if count := starts[0].Load(); count > 1 || count == 0 && stopAt != 8 {
				t.Fatalf("the period was started %d times", count)
			}
			before := starts[0].Load()
			others(55*time.Minute, 61*time.Minute, 65*time.Minute)
			equal(t, starts[0].Load(), before)
			equal(t, starts[1].Load(), 1)
		})
	}
}

func TestOnceStartsNothingAfterAPauseThatOutlastsTheGrant(t *testing.T) {
	server := tenuretest.New(t)
	lock := connect(t, server.Endpoint(), interceptFirst("/Txn", func(call exchange) error {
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

func TestOnceRecordHasTheSharedFormat(t *testing.T) {
	samples := readOnceSamples(t)
	db := connect(t, tenuretest.New(t).Endpoint())
	lock := db.Lock("job")

	put(t, db, "once/job", string(samples.Written))
	run := expectRan(t, lock, hourly, false)
	var compact bytes.Buffer
	must(t, json.Compact(&compact, samples.Written))
	equal(t, run.Encode(), compact.String())
	equal(t, *run.ExitCode, 3)
	run.ExitCode = nil
	equal(t, run, tenure.Run{
		Slot: time.Unix(1798236000, 0), Period: time.Hour, Host: "web-1", PID: 4711, Token: 9007199254740993, Attempt: 2,
		State: tenure.RunFailed, Started: time.UnixMilli(1798236000123), Finished: time.UnixMilli(1798236004567),
		Error: `no space on "/srv/größe"`,
	})

	for _, value := range samples.Readable {
		put(t, db, "once/job", value)
		equal(t, expectRan(t, lock, hourly, false).Slot.Unix(), 1798236000)
	}
	for _, value := range append(samples.Unreadable, "{\"slot\":5,\"state\":\"started\",\"host\":\"\xff\"}") {
		put(t, db, "once/job", value)
		for _, once := range []tenure.Once{hourly, hourlyWithRetry} {
			_, _, err := lock.DoOnce(t.Context(), once, returning(nil))
			mentions(t, err, "once/job")
			mentions(t, err, "deleting the key resets the job")
			refusedWith(t, err, "INVALID_RUN")
		}
	}
}
