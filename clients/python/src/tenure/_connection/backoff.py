"""Delays between attempts."""

import asyncio
import random
from collections.abc import Awaitable, Callable

from ..errors import Error, OutcomeUnknown, Unavailable

_FIRST = 0.05
_MOST = 1.0


class Backoff:
    """Random delays whose limit doubles, so that many clients do not return at the same moment."""

    def __init__(self) -> None:
        self._bound = _FIRST

    def pause(self) -> float:
        """Return the next delay in seconds."""
        pause = self._bound * random.random()
        self._bound = min(self._bound * 2, _MOST)
        return pause


async def despite_outage[Result](call: Callable[[], Awaitable[Result]], *final: type[Error]) -> Result:
    """Repeat a call until a member responds, or it raises one of the `final` errors."""
    backoff = Backoff()
    while True:
        try:
            return await call()
        except (Unavailable, OutcomeUnknown) as error:
            if isinstance(error, final):
                raise
        await asyncio.sleep(backoff.pause())
