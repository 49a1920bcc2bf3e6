"""Health checks of an instance by its own process."""

import asyncio
from collections.abc import Callable
from typing import Any, Literal

from .. import _clock
from .._callbacks import log
from .._clock import Duration
from .._latch import Interrupted
from .._worker import Worker

#: Maximum length of a note about a check's result.
_NOTE_MAX = 200

type Health = Literal["starting", "passing", "warning", "critical"]


class Check:
    """A function that is called every so often, and says whether the instance is well.

    It passes if it returns. If it raises an exception or returns `False`, it fails. Every reader of
    the service sees the exception's type. Its message may contain a secret, and is only logged.
    """

    def __init__(
        self, function: Callable[[], Any], every: Duration, timeout: Duration, failures: int
    ) -> None:
        self._function = function
        self._every = _clock.to_seconds(every)
        self._timeout = _clock.to_seconds(timeout)
        self._failures = failures
        self._worker = Worker()

    async def run(self, report: Callable[[Health, str], None]) -> None:
        """Check for ever, and call `report` whenever the health or the reason for a failure changes."""
        reported, failed = ("", ""), 0
        try:
            while True:
                began = _clock.now()
                note, detail = await self._ask()
                failed = failed + 1 if note else 0
                health: Health = "critical" if note else "passing"
                if (health, note) != reported and (not failed or failed >= self._failures):
                    reported = health, note
                    report(health, note[:_NOTE_MAX])
                    if detail:
                        log.warning("%s: %s", note, detail)
                await asyncio.sleep(max(began + self._every - _clock.now(), 0.001))
        finally:
            self._worker.rest()

    async def _ask(self) -> tuple[str, str]:
        """Return why the check failed and the exception's message, or empty texts if it passed."""
        try:
            result = await self._worker.call(self._function, self._timeout)
        except Interrupted:
            return f"no response in {self._timeout:g} s", ""
        except Exception as error:
            return f"the check failed: {type(error).__name__}", str(error)
        return "the check returned False" if result is False else "", ""
