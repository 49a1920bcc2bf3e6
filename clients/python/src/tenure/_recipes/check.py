"""Health checks of an instance by its own process."""

from __future__ import annotations

import asyncio
import inspect
from typing import Any, Callable

from .. import _clock, _threads
from .._clock import Duration

#: Maximum length of a note about a check's result.
_NOTE_MAX = 200


class Check:
    """A function that is called every so often, and says whether the instance is well.

    It passes if it returns. If it raises an exception or returns `False`, it fails.
    """

    def __init__(
        self, function: Callable[[], Any], every: Duration, timeout: Duration, failures: int
    ) -> None:
        self._function = function
        self._every = _clock.to_seconds(every)
        self._timeout = _clock.to_seconds(timeout)
        self._failures = failures
        self._running: asyncio.Future[Any] | None = None
        self._deliver = _threads.courier()

    async def run(self, report: Callable[[str, str], None]) -> None:
        """Check for ever, and call `report` whenever the health or the reason for a failure changes."""
        self._running = None
        reported, failed = ("", ""), 0
        while True:
            began = _clock.now()
            note = await self._ask()
            failed = failed + 1 if note else 0
            health = "critical" if note else "passing"
            if (health, note) != reported and (not failed or failed >= self._failures):
                reported = health, note
                report(health, note[:_NOTE_MAX])
            await asyncio.sleep(max(began + self._every - _clock.now(), 0.001))

    async def _ask(self) -> str:
        """Return why the check failed, or nothing if it passed."""
        if self._running is None:
            if inspect.iscoroutinefunction(self._function):
                self._running = asyncio.ensure_future(self._function())
            else:
                self._running = _threads.call("tenure-check", self._function, self._deliver)
        running = self._running
        try:
            done, _ = await asyncio.wait({running}, timeout=self._timeout)
        except asyncio.CancelledError:
            running.cancel()
            raise
        if not done:
            # A function in a thread cannot be stopped. It is not called again before it has ended.
            if isinstance(running, asyncio.Task):
                running.cancel()
                self._running = None
            return f"no response in {self._timeout:g} s"
        self._running = None
        if running.cancelled():
            return "cancelled"
        error = running.exception()
        if error is not None:
            return str(error) or type(error).__name__
        result = running.result()
        if inspect.isawaitable(result):
            # The function was no coroutine function itself, such as `lambda: ping()`.
            self._running = asyncio.ensure_future(result)
            return await self._ask()
        return "the check returned False" if result is False else ""
