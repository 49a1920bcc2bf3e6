"""The slot of a scheduled job, and the rules that decide whether it is due.

They repeat those of the server's recipe; clients/conformance/once.json keeps the two alike.
"""

from __future__ import annotations

from datetime import date, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from .._callbacks import log
from ..errors import Refused
from .once_record import FAILED_PRECONDITION, SLOT_MAX, Run

#: Bounds of the time by which a trigger may precede its slot, which is a quarter of the period.
_EARLY_MIN_MS = 500
_EARLY_MAX_MS = 2500
#: Seconds by which two clocks may differ, however short the period is.
_SKEW_MIN = 300
#: Seconds by which a named slot may end before the recorded one, as that of a replayed task does.
_NAMED_LAG_MAX = 3650 * 86400
#: A smaller slot is more likely part of a date than a time before 1974.
_PLAUSIBLE_MIN = 100_000_000
_HOUR = 3600
_DAY = 86400


class Slot:
    """The slot that one trigger selects. `start` and `end` are Unix seconds."""

    def __init__(
        self, trigger_unix_ms: int, per: float | None, named: float | datetime | None, time_zone: str | None
    ) -> None:
        if per is None and named is None:
            raise ValueError("once needs a period (per), a slot, or both")
        if per is not None and not (1 <= per <= SLOT_MAX and per == int(per)):
            raise ValueError(f"per must be a whole number of seconds, at least 1, got {per!r}")
        if per is not None and per > 366 * _DAY:
            log.warning("the job's period is %d days; per is in seconds, not milliseconds", per // _DAY)

        self.trigger_unix_ms = trigger_unix_ms
        self.period = int(per or 0)
        self.time_zone = None if time_zone == "UTC" else time_zone
        self._is_named = named is not None
        self._early_ms = min(max(self.period * 1000 // 4, _EARLY_MIN_MS), _EARLY_MAX_MS)
        self._skew_max = max(self.period, _SKEW_MIN)

        zone = _load_zone(self.time_zone)
        if named is None:
            start, self.end = _period_at((trigger_unix_ms + self._early_ms) // 1000, self.period, zone)
            self.start = _seconds(start)
        else:
            self.start = _seconds(named)
            self.end = self.start + self.period

    def is_attempted_by(self, run: Run) -> bool:
        """Return whether a run belongs to this slot, even if its host rounded to an earlier one."""
        lag = self.start - run.slot
        if self._is_named or run.period_s != self.period or not 0 < lag < 2 * self.period:
            return lag == 0

        offset_ms = (run.trigger_unix_ms or run.started_unix_ms) - self.start * 1000
        # Hosts can have different versions of a zone's rules.
        has_other_rules = self.time_zone is not None and lag < self.period // 2
        return (has_other_rules or run.time_zone != self.time_zone) and offset_ms >= -self._early_ms

    def trigger_long_after(self, run: Run) -> dict[str, object] | None:
        """Return this trigger as a message if it follows that of `run` by over half an hour."""
        if self._is_named or self.trigger_unix_ms - (run.trigger_unix_ms or 0) <= _HOUR * 1000 // 2:
            return None
        return {"unix_ms": self.trigger_unix_ms, "period_s": self.period, "time_zone": self.time_zone or ""}

    def check_skip(self, key: str, run: Run) -> str | None:
        """Refuse a skip that would hide a mistake. Return a warning if `run` had another schedule."""
        limit = _NAMED_LAG_MAX if self._is_named else self._skew_max
        if run.slot - self.end > limit or self.start < min(run.slot, _PLAUSIBLE_MIN):
            raise Refused(
                f"the slot {_format(self.start)} is implausible after the recorded slot {_format(run.slot)};"
                f" correct the clock or the slot, or delete the key {key} if the record is wrong",
                FAILED_PRECONDITION,
                "SLOT_IN_PAST",
            )

        is_shifted = run.time_zone != self.time_zone and run.slot != self.start
        if self._is_named or (run.period_s == self.period and not is_shifted):
            return None
        return (
            f"skipping the slot {_format(self.start)}: it already had a run with another period or time zone;"
            f" to run it anyway, delete the key {key}"
        )

    def check_clock(self, server: float) -> None:
        """Refuse a slot that is far ahead of the server's clock, given in Unix seconds."""
        if self.start > server + self._skew_max:
            raise Refused(
                f"the slot {_format(self.start)} is more than {self._skew_max} s ahead of the server's clock,"
                f" {_format(server)}; correct the clock or the slot",
                FAILED_PRECONDITION,
                "SLOT_IN_FUTURE",
            )


def _load_zone(name: str | None) -> tzinfo | None:
    if name == "localtime":
        raise ValueError("the time zone must mean the same on all hosts; use a name such as Europe/London")
    try:
        return None if name is None else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(
            f"unknown time zone {name!r}; use an IANA name such as Europe/London, and install the package"
            " tzdata if this system has no time zone database"
        ) from None


def _period_at(unix: int, period: int, zone: tzinfo | None) -> tuple[int, int]:
    """Return the start and end of the period that contains a time.

    Periods of up to an hour keep their length. Longer ones follow the local clock.
    """
    offset = zone and datetime.fromtimestamp(unix, zone).utcoffset()
    local = unix + (int(offset.total_seconds()) if offset else 0)
    elapsed = local % period
    if zone is None or period <= _HOUR:
        return unix - elapsed, unix - elapsed + period

    # Adding to a datetime counts local time, and selects the first occurrence of a repeated one.
    start = datetime(1970, 1, 1, tzinfo=zone) + timedelta(seconds=local - elapsed)
    return int(start.timestamp()), int((start + timedelta(seconds=period)).timestamp())


def _seconds(slot: float | datetime) -> int:
    if isinstance(slot, datetime):
        if slot.utcoffset() is None:
            raise ValueError(f"the slot {slot} needs a time zone, so that it means the same on all hosts")
        slot = slot.timestamp()
    if isinstance(slot, (str, date)):
        raise TypeError(f"the slot must be Unix seconds or a datetime with a time zone, got {slot!r}")

    if not 0 <= slot <= SLOT_MAX:
        raise ValueError(f"the slot must be between 0 and {SLOT_MAX} Unix seconds, got {slot!r}")
    return int(slot)


def _format(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
