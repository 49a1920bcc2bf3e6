"""Time limits for the server, which do not count the time in which this event loop was blocked.

No grant may depend on them, because the server's clock runs on.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time

from .. import _clock
from .._latch import Latch

#: A block shows only once a timer is overdue, so it can use up one such part of a limit.
_PARTS = 8
#: Seconds by which a timer may be late without counting as blocked.
_JITTER = 0.02


class _Blocks(threading.local):
    #: Seconds for which timers of this thread were overdue, and the end of the last such period.
    total = 0.0
    until = 0.0


_blocks = _Blocks()


def awake() -> float:
    """Read a clock that stops while a `Patience` of this thread is overdue."""
    return _clock.now() - _blocks.total


class Patience(Latch):
    """A latch that is set when `awake` has advanced by so many seconds. Use it with `with`."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._left = max(seconds, 0)
        self._part = max(seconds / _PARTS, _JITTER)

    def __enter__(self) -> Patience:
        self._start_part()
        return self

    def __exit__(self, *_error: object) -> None:
        self._timer.cancel()
        self._record_block()

    def _start_part(self) -> None:
        part = min(self._part, self._left)
        self._left -= part
        self._due = time.monotonic() + part
        self._timer = asyncio.get_running_loop().call_later(part, self._end_part)

    def _end_part(self) -> None:
        self._record_block()
        if self._left <= 0:
            # No timer is left that could be overdue, however long the `with` lasts.
            self._due = math.inf
            self.set("timed out")
        else:
            self._start_part()

    def _record_block(self) -> None:
        now = time.monotonic()
        overdue = now - max(self._due, _blocks.until)
        if overdue > _JITTER:
            _blocks.total += overdue
            _blocks.until = now
