"""Time limits for the server, which do not count the time in which this event loop was blocked.

No grant may depend on them, because the server's clock runs on.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable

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
    """Read a clock that stops while a `Countdown` of this thread is overdue."""
    return _clock.now() - _blocks.total


class Countdown:
    """Calls a function when `awake` has advanced by so many seconds.

    Restarting it is cheap: a stop leaves the loop's timer running, and the next start uses that.
    """

    def __init__(self) -> None:
        self._on_end: Callable[[], object] | None = None
        self._left = 0.0
        self._part = 0.0
        #: When the current part ends, and when the timer fires, which is never later.
        self._due = math.inf
        self._timer_due = math.inf
        self._timer: asyncio.TimerHandle | None = None

    def start(self, seconds: float, on_end: Callable[[], object]) -> None:
        """Start counting. `stop` or `close` must follow."""
        self._on_end = on_end
        self._left = max(seconds, 0)
        self._part = max(seconds / _PARTS, _JITTER)
        self._start_part()

    def stop(self) -> None:
        """Stop counting."""
        self._stop_part()
        self._on_end = None

    def close(self) -> None:
        """Stop counting, and cancel the timer."""
        self.stop()
        self._cancel_timer()

    def _start_part(self) -> None:
        part = min(self._part, self._left)
        self._left -= part
        self._due = time.monotonic() + part
        if self._due < self._timer_due:
            self._set_timer()

    def _set_timer(self) -> None:
        self._cancel_timer()
        self._timer_due = self._due
        self._timer = asyncio.get_running_loop().call_later(self._due - time.monotonic(), self._on_timer)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_due = math.inf

    def _on_timer(self) -> None:
        is_current = self._timer_due == self._due
        self._cancel_timer()
        if is_current:
            self._end_part()
        elif self._due < math.inf:
            self._set_timer()

    def _end_part(self) -> None:
        self._stop_part()
        if self._left > 0:
            self._start_part()
        elif self._on_end is not None:
            self._on_end()

    def _stop_part(self) -> None:
        """Record the time by which the part is overdue as a block."""
        now = time.monotonic()
        overdue = now - max(self._due, _blocks.until)
        if overdue > _JITTER:
            _blocks.total += overdue
            _blocks.until = now
        self._due = math.inf


class Patience(Latch):
    """A latch that is set when `awake` has advanced by so many seconds. Use it with `with`."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self._seconds = seconds
        self._countdown = Countdown()

    def __enter__(self) -> Patience:
        self._countdown.start(self._seconds, lambda: self.set("timed out"))
        return self

    def __exit__(self, *_error: object) -> None:
        self._countdown.close()
