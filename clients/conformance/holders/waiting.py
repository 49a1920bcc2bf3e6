"""Waits for conditions, with a limit that a slow machine does not reach."""

import asyncio
from collections.abc import AsyncIterator, Callable

from .history import Finding

#: Seconds. Only the requested sleeps count, so the limit stretches when the machine stalls.
PATIENCE = 60
#: Seconds by the clock, for attempts that are slow themselves.
HARD_LIMIT = 180


async def attempts(rule: str, text: str, interval: float = 0.5) -> AsyncIterator[None]:
    """Yield with growing pauses until the caller leaves its loop. Raise a finding if it never does."""
    clock = asyncio.get_running_loop().time
    end = clock() + HARD_LIMIT
    slept = 0.0

    while slept < PATIENCE and clock() < end:
        yield
        pause = min(0.04 + slept / 2, interval)
        await asyncio.sleep(pause)
        slept += pause
    raise Finding(rule, text)


async def until(condition: Callable[[], object], rule: str, text: str) -> None:
    async for _ in attempts(rule, text, 0.2):
        if condition():
            return
