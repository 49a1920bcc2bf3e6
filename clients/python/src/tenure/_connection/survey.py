"""Moves to a member that is clearly faster.

"The choice of a member" in docs/internals/holder-protocol.md has the rule.
"""

import asyncio
import math

from .. import _clock
from .._latch import schedule
from .host import Spawn
from .members import Members
from .pool import Pool
from .probes import probe
from .responses import Message
from .timeline import Pin

#: Seconds that a move must save. A member or call that is faster than this needs no survey.
_GAIN_MIN = 0.005
#: Successful calls at a member after which a survey is due.
_FIRST_CALLS = 3
#: Seconds between surveys.
_INTERVAL = 60.0
#: The same if the current member is not ready, as just after an election.
_UNREADY_INTERVAL = 1.0
#: The same if another member is not ready, or was omitted.
_INCOMPLETE_INTERVAL = 10.0
#: Seconds for which surveys omit a member that was left after a failure or silence.
_AVOID_FAILED = 10.0
_PROBES_MAX = 3


def choose(own: float, others: list[float]) -> int | None:
    """Return the index of the least cost if it is worth a move. An unknown cost is infinite."""
    least = min(others, default=math.inf)
    return others.index(least) if own - least >= max(_GAIN_MIN, own / 4) else None


class Surveyor:
    """Compares the members in the background. An idle client sends nothing."""

    def __init__(self, members: Members, pin: Pin, spawn: Spawn) -> None:
        self._members = members
        self._pin = pin
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._term: object = None
        self._due = math.inf
        self._task: asyncio.Task[None] | None = None

    def on_success(self, member: Pool, response: Message, duration: float) -> None:
        """Record a successful call, and start a survey if one is due. Safe to call from any thread."""
        if member is not self._members.current or not self._members.has_choice:
            return

        is_running = self._task is not None and not self._task.done()
        if duration >= _GAIN_MIN and _clock.now() >= self._due and not is_running:
            self._due = _clock.now() + _INTERVAL
            schedule(self._loop, self._start, member)

        self._members.successes += 1
        term = response.get("header", {}).get("raft_term") or self._term
        if self._members.successes == _FIRST_CALLS or self._term not in (None, term):
            self._due = -math.inf
        self._term = term

    def _start(self, member: Pool) -> None:
        if self._members.has_choice:
            self._task = self._spawn(self._survey(member))

    async def _survey(self, member: Pool) -> None:
        self._members.resolve_ahead()
        own = await self._measure(member, _GAIN_MIN)
        if not _GAIN_MIN <= own < math.inf:
            return

        others = []
        for other in self._members.all():
            if other is member:
                continue
            if _clock.now() < other.failed_at + _AVOID_FAILED:
                self._repeat_within(_INCOMPLETE_INTERVAL)
            else:
                others.append(other)
        costs = await asyncio.gather(*map(self._measure, others))
        if choose(own, costs) is None:
            return

        # The application may have kept the loop or the interpreter busy during the first measurement.
        own = min(own, (await probe(member, self._pin.timeline)).cost)
        best = choose(own, costs)
        if best is not None and member is self._members.current:
            self._members.move(others[best], "it is faster")

    async def _measure(self, member: Pool, enough: float = 0.0) -> float:
        """Return the least cost of a few probes, or the first below `enough`."""
        least = math.inf
        for _ in range(_PROBES_MAX):
            timeline = self._pin.timeline
            probed = await probe(member, timeline)
            # The others are measured only if the current member is ready.
            if probed.refusal is not None and member is not self._members.current:
                timeline.bystanders.add(probed.refusal.cluster_id)
            if probed.is_unready:
                self._repeat_within(
                    _UNREADY_INTERVAL if member is self._members.current else _INCOMPLETE_INTERVAL
                )
            if not enough <= probed.cost < math.inf:
                return probed.cost
            least = min(least, probed.cost)
        return least

    def _repeat_within(self, seconds: float) -> None:
        self._due = min(self._due, _clock.now() + seconds)
