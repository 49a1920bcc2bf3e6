"""This machine's clock, which only this file reads."""

from __future__ import annotations

import asyncio
import math
import time

#: Longest sleep before the clock is read again. Timers stop during suspend, the clock does not.
TICK = 0.5
#: Time that tests have skipped.
_skipped = 0.0

if hasattr(time, "CLOCK_BOOTTIME"):

    def _read() -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:
    # Outside Linux, this clock runs during suspend.
    _read = time.monotonic


def now() -> float:
    """Return seconds since this machine's start, with the time that it was suspended.

    A lease on the server expires while a laptop is closed, so deadlines must pass too.
    """
    return _read() + _skipped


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


def whole_seconds(name: str, seconds: float) -> int:
    """Validate the duration argument `name` and round it up, as the server counts whole seconds."""
    if not 0 <= seconds < math.inf:
        raise ValueError(f"{name} must be a finite number of seconds, at least 0, got {seconds!r}")
    return math.ceil(seconds)
