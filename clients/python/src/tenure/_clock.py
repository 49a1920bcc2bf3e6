"""This machine's clock, which only this file reads."""

import asyncio
import functools
import math
import sys
import time
from collections.abc import Callable
from datetime import timedelta

#: A duration as applications give it: seconds, or a `timedelta`.
Duration = float | timedelta

#: Longest sleep before the clock is read again. Timers stop during suspend, the clock does not.
TICK = 0.5
#: Time that tests have skipped.
_skipped = 0.0
#: Least lead of the wall clock, in seconds, that counts as a suspend. Less can be rounding.
_SUSPEND_MIN = 0.1


class _CombinedClock:
    """The monotonic clock, plus the jumps by which the wall clock has run ahead of it.

    A wall clock that is set forward looks like a suspend, which only ends grants early.
    """

    def __init__(self, monotonic: Callable[[], float], wall: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._wall = wall
        # The wall clock's last offset and the time suspended. They are replaced together instead
        # of being locked, because a lock could hang a signal handler or a forked child.
        self._state = (wall() - monotonic(), 0.0)

    def __call__(self) -> float:
        last_offset, suspended = self._state
        monotonic = self._monotonic()
        offset = self._wall() - monotonic

        if offset - last_offset >= _SUSPEND_MIN:
            suspended += offset - last_offset
        self._state = (offset, suspended)
        return monotonic + suspended


def _choose_clock(platform: str) -> Callable[[], float]:
    """Return a clock that runs during suspend. `time.monotonic` stops on Linux and macOS."""
    name = {"linux": "CLOCK_BOOTTIME", "darwin": "CLOCK_MONOTONIC"}.get(platform)
    if name and hasattr(time, name):
        return functools.partial(time.clock_gettime, getattr(time, name))
    return _CombinedClock(time.monotonic, time.time)


_read = _choose_clock(sys.platform)


def now() -> float:
    """Return seconds since this machine's start, with the time that it was suspended.

    A lease on the server expires while a laptop is closed, so deadlines must pass too.
    """
    return _read() + _skipped


def wall() -> float:
    """Return Unix seconds, for slots and records. Deadlines must use `now`."""
    return time.time() + _skipped


def wall_ms() -> int:
    """Return `wall` in whole milliseconds."""
    return int(wall() * 1000)


def skip(seconds: float) -> None:
    """Let time pass for this process; for `tenure.testing`."""
    global _skipped
    _skipped += seconds


async def sleep_until(moment: float) -> None:
    """Wait until `now` has reached `moment`."""
    while True:
        left = moment - now()
        if left <= 0:
            return
        await asyncio.sleep(min(left, TICK))


def to_seconds(duration: Duration) -> float:
    """Convert a duration argument."""
    if isinstance(duration, str):
        raise TypeError(f"a duration must be a number of seconds or a timedelta, got {duration!r}")
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def whole_seconds(name: str, duration: Duration) -> int:
    """Validate the duration argument `name` and round it up, as the server counts whole seconds."""
    seconds = to_seconds(duration)
    if not 0 <= seconds < math.inf:
        raise ValueError(f"{name} must be a finite number of seconds, at least 0, got {seconds!r}")
    return math.ceil(seconds)
