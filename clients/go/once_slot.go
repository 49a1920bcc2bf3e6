// The slot of a scheduled job, and the rules that decide whether it is due. They repeat those of the
// server's recipe; clients/conformance/once.json keeps the two alike.

package tenure

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"google.golang.org/grpc/codes"
)

const (
	// slotMax is the last second of the year 9999, in Unix time.
	slotMax int64 = 253402300799
	// slotPlausibleMin separates times from numbers that are more likely part of a date.
	slotPlausibleMin int64 = 100_000_000
	// slotSkewMin is how far two clocks may differ, however short the period is.
	slotSkewMin = 5 * time.Minute
	// slotNamedLagMax is how long before the recorded slot a named one may end, as in a replayed task.
	slotNamedLagMax = 3650 * 24 * time.Hour
)

// early returns the time by which a trigger may precede its slot.
func (o Once) early() time.Duration {
	return min(max(o.Per/4, 500*time.Millisecond), 2500*time.Millisecond)
}

// slotAt validates the settings, and returns the slot that they select for a trigger.
func (o Once) slotAt(trigger time.Time) (start, end time.Time, err error) {
	if o.Per < 0 || o.Per%time.Second != 0 || o.Per == 0 && o.Slot.IsZero() {
		return start, end, fmt.Errorf("the period must be a whole number of seconds, at least 1, got %v", o.Per)
	}
	zone, err := loadZone(o.TimeZone)
	if err != nil {
		return start, end, err
	}

	if o.Slot.IsZero() {
		start, end = periodAt(trigger.Add(o.early()).Unix(), o.Per, zone)
	} else {
		start = time.Unix(o.Slot.Unix(), 0)
		end = start.Add(o.Per)
	}
	if start.Unix() < 0 || start.Unix() > slotMax {
		err = fmt.Errorf("the slot must be in the years 1970 to 9999, got %v", start.UTC())
	}
	return start, end, err
}

// isDone reports whether a recorded run rules out a start of this slot.
func (j *onceJob) isDone(last *Run) bool {
	if j.isAttemptedBy(last) {
		return !j.once.Retry || last.State == RunSucceeded
	}
	return last != nil && last.Slot.After(j.slot)
}

// isAttemptedBy reports whether a run belongs to this slot, even if its host rounded to an earlier one.
func (j *onceJob) isAttemptedBy(last *Run) bool {
	if last == nil {
		return false
	}
	lag := j.slot.Sub(last.Slot)
	if !j.once.Slot.IsZero() || last.Period != j.once.Per || lag <= 0 || lag/2 >= j.once.Per {
		return lag == 0
	}

	offset := cmp.Or(last.Triggered, last.Started).Sub(j.slot)
	// Hosts can have different versions of a zone's rules.
	hasOtherRules := j.once.TimeZone != "" && lag < (j.once.Per/2).Truncate(time.Second)
	return (hasOtherRules || last.TimeZone != j.once.TimeZone) && offset >= -j.once.early()
}

// checkSkip refuses a skip that would hide a mistake, and logs one that another schedule has caused.
func (j *onceJob) checkSkip(last Run) error {
	isNamed := !j.once.Slot.IsZero()
	limit := max(j.once.Per, slotSkewMin)
	if isNamed {
		limit = slotNamedLagMax
	}
	if last.Slot.Sub(j.slotEnd) > limit || j.slot.Unix() < min(last.Slot.Unix(), slotPlausibleMin) {
		text := fmt.Sprintf("the slot %s is implausible after the recorded slot %s; correct the clock or the slot, "+
			"or delete the key %s if the record is wrong",
			j.slot.UTC().Format(time.RFC3339), last.Slot.UTC().Format(time.RFC3339), j.key)
		return &RefusedError{Code: codes.FailedPrecondition, Reason: "SLOT_IN_PAST", Text: text}
	}

	isShifted := last.TimeZone != j.once.TimeZone && !last.Slot.Equal(j.slot)
	if !isNamed && (last.Period != j.once.Per || isShifted) {
		j.lock.client.log(slog.LevelWarn,
			"skipping a slot that already had a run with another period or time zone; to run it anyway, delete the key",
			"key", j.key, "slot", j.slot.UTC())
	}
	return nil
}

func loadZone(name string) (*time.Location, error) {
	if name == "Local" || name == "localtime" {
		return nil, errors.New("the time zone must mean the same on all hosts; use a name such as Europe/London")
	}
	zone, err := time.LoadLocation(name)
	if err != nil {
		return nil, fmt.Errorf("%w; use an IANA name such as Europe/London, and import time/tzdata if the system "+
			"has no time zone database", err)
	}
	return zone, nil
}

// periodAt returns the period that contains a time. Periods of up to an hour keep their length, and
// longer ones follow the local clock.
func periodAt(unix int64, period time.Duration, zone *time.Location) (start, end time.Time) {
	// Time.Truncate counts from the year 1, which gives other weeks than the other clients have.
	seconds := int64(period / time.Second)
	local := unix + zoneOffset(unix, zone)
	elapsed := (local%seconds + seconds) % seconds

	if period <= time.Hour {
		return time.Unix(unix-elapsed, 0), time.Unix(unix-elapsed+seconds, 0)
	}
	return fromLocal(local-elapsed, zone), fromLocal(local-elapsed+seconds, zone)
}

// fromLocal returns the time at which a zone's clock first shows local. A time that the clock skips has
// the offset from before the change. time.Date guarantees neither.
func fromLocal(local int64, zone *time.Location) time.Time {
	const day = 24 * 60 * 60
	before := zoneOffset(local-day, zone)
	after := zoneOffset(local+day, zone)

	if zoneOffset(local-before, zone) != before && zoneOffset(local-after, zone) == after {
		return time.Unix(local-after, 0)
	}
	return time.Unix(local-before, 0)
}

func zoneOffset(unix int64, zone *time.Location) int64 {
	_, seconds := time.Unix(unix, 0).In(zone).Zone()
	return int64(seconds)
}
