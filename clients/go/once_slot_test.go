// Tests of a job's slots and record, with the vectors that all languages share.

package tenure_test

import (
	"bytes"
	"encoding/json"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"
	_ "time/tzdata"

	tenure "example.org/tenure.git/clients/go"
	"example.org/tenure.git/clients/go/tenuretest"
)

type onceSamples struct {
	Written, Extended    json.RawMessage
	Readable, Unreadable []string
	Slots, Decisions     []onceVector
}

type onceVector struct {
	Case, Outcome string
	Slot, End     int64
	Record        json.RawMessage
	Trigger       struct {
		UnixMs   int64  `json:"unix_ms"`
		Period   int64  `json:"period_s"`
		TimeZone string `json:"time_zone"`
		Slot     *int64
		Retry    bool
	}
}

func readOnceSamples(t *testing.T) (samples onceSamples) {
	t.Helper()
	file, err := os.ReadFile("../conformance/once.json")
	must(t, err)
	must(t, json.Unmarshal(file, &samples))
	return samples
}

func (v onceVector) once() tenure.Once {
	once := tenure.Once{Per: time.Duration(v.Trigger.Period) * time.Second, TimeZone: v.Trigger.TimeZone, Retry: v.Trigger.Retry}
	if v.Trigger.Slot != nil {
		once.Slot = time.Unix(*v.Trigger.Slot, 0)
	}
	return once
}

func TestOnceSlotsMatchTheSharedVectors(t *testing.T) {
	for _, vector := range readOnceSamples(t).Slots {
		t.Run(vector.Case, func(t *testing.T) {
			start, end, err := vector.once().SlotAt(time.UnixMilli(vector.Trigger.UnixMs))
			must(t, err)
			equal(t, [2]int64{start.Unix(), end.Unix()}, [2]int64{vector.Slot, vector.End})
		})
	}
}

func TestOnceDecisionsMatchTheSharedVectors(t *testing.T) {
	for _, vector := range readOnceSamples(t).Decisions {
		t.Run(vector.Case, func(t *testing.T) {
			lines := make(lineWriter, 100)
			logger := slog.New(slog.NewTextHandler(lines, &slog.HandlerOptions{Level: slog.LevelWarn}))
			db := connect(t, tenuretest.New(t).Endpoint(), tenure.Logger(logger))
			put(t, db, "once/job", string(vector.Record))

			once := vector.once().At(time.UnixMilli(vector.Trigger.UnixMs))
			_, ran, err := db.Lock("job").DoOnce(t.Context(), once, returning(nil))
			if vector.Outcome == "refused" {
				refusedWith(t, err, "SLOT_IN_PAST")
				return
			}
			must(t, err)
			equal(t, ran, vector.Outcome == "due")

			// Lines are written in the background, in order.
			db.Warn("end of the call")
			equal(t, strings.Contains(<-lines, "another period"), vector.Outcome == "warned")
		})
	}
}

func TestOnceRecordKeepsTheSettingsAndTheLastSuccess(t *testing.T) {
	db := connect(t, tenuretest.New(t).Endpoint())
	lock := db.Lock("job")
	first := expectRan(t, lock, hourly, true)

	next := tenure.Once{Per: time.Hour, TimeZone: "Asia/Tokyo", OverdueAfter: 1500 * time.Millisecond, Retry: true}
	for _, followsFailure := range []bool{false, true} {
		run, _, _ := lock.DoOnce(t.Context(), next, returning(errJob))
		equal(t, run, lastRun(t, lock))
		equal(t, run.LastSuccess, first.Finished)
		equal(t, run.FollowsFailure, followsFailure)
		equal(t, run.TimeZone, "Asia/Tokyo")
		equal(t, run.OverdueAfter, 2*time.Second)
	}

	var extended bytes.Buffer
	must(t, json.Compact(&extended, readOnceSamples(t).Extended))
	put(t, db, "once/job", extended.String())
	equal(t, lastRun(t, lock).Encode(), extended.String())
}
