"""Leaves a member that answers neither calls nor a probe.

"The choice of a member" in docs/internals/holder-protocol.md has the rule.
"""

import asyncio
import contextlib
import math
from collections.abc import Iterator

from .. import _clock
from .._latch import Latch, wait_any
from .host import Spawn
from .members import Members
from .options import ATTEMPT_TIMEOUT
from .patience import Patience
from .pool import Pool
from .probes import PROBE_TIMEOUT, probe
from .timeline import Pin

_PATIENCE_MIN = 0.25
#: Multiples of the patience between the checks for calls that wait for a grant.
_WAITING_FACTOR = 10


class Pace:
    """The usual duration of a call, in seconds."""

    def __init__(self) -> None:
        self._usual = 0.0

    @property
    def patience(self) -> float:
        """Seconds without a response after which a member is probed."""
        return max(self._usual * 2, _PATIENCE_MIN)

    def record(self, duration: float) -> None:
        """Rise at once, and fall slowly. The limit keeps a suspend from counting as a call."""
        self._usual = max(min(duration, ATTEMPT_TIMEOUT), self._usual - max(self._usual - duration, 0) / 8)


class SilenceDetector:
    """Checks the members of overdue attempts."""

    def __init__(self, members: Members, pin: Pin, spawn: Spawn) -> None:
        self.pace = Pace()
        self._members = members
        self._pin = pin
        self._spawn = spawn
        #: The time of each member's last response.
        self._heard: dict[Pool, float] = {}
        #: Each member's latest check, as a latch that is set at its end.
        self._checks: dict[Pool, Latch] = {}
        #: When each member last passed a check.
        self._passed: dict[Pool, float] = {}

    def on_response(self, member: Pool) -> None:
        """Record any response, even an error. Like `on_success`, this is safe in any thread."""
        self._heard[member] = _clock.now()
        check = self._checks.pop(member, None)
        if check is not None and not check.reason:
            self._passed[member] = _clock.now()
            check.set("the member has responded")

    def on_success(self, member: Pool, duration: float, waits: bool) -> None:
        """Record a call. A quick one that might have waited shows that the queue has gone."""
        if not waits:
            self.pace.record(duration)
        elif duration < self.pace.patience:
            self._passed.pop(member, None)

    @contextlib.contextmanager
    def watch(self, member: Pool, waits: bool = False, age: float = 0.0) -> Iterator[None]:
        """Enclose an attempt, which needs a task only once it is overdue. `waits`: for a grant."""
        if not self._members.has_choice:
            return (yield)

        tasks: list[asyncio.Task[None]] = []
        try:
            with Patience(self.pace.patience - age) as overdue:
                overdue.on_set(lambda _: tasks.append(self._spawn(self._check_when_due(member, waits))))
                yield
        finally:
            for task in tasks:
                task.cancel()

    def check_if_idle(self) -> None:
        """Check the current member if it has answered nothing for long."""
        member = self._members.current
        if _clock.now() - self._heard.get(member, -math.inf) >= self.pace.patience * _WAITING_FACTOR:
            self._start_check(member)

    async def _check_when_due(self, member: Pool, waits: bool) -> None:
        while (delay := self._due(member, waits) - _clock.now()) > 0:
            with Patience(delay) as passed:
                await passed.wait()
        self._start_check(member)

    def _start_check(self, member: Pool) -> None:
        is_running = (check := self._checks.get(member)) is not None and not check.reason
        if self._members.has_choice and not is_running:
            ended = self._checks[member] = Latch()
            self._spawn(self._check(member, ended)).add_done_callback(lambda _: ended.set("no response"))

    def _due(self, member: Pool, waits: bool) -> float:
        due = self._heard.get(member, -math.inf) + self.pace.patience
        if waits:
            return max(due, self._passed.get(member, -math.inf) + self.pace.patience * _WAITING_FACTOR)
        return due

    async def _check(self, member: Pool, ended: Latch) -> None:
        patience = self.pace.patience

        async def ask_own() -> None:
            if (await probe(member, self._pin.timeline)).has_responded:
                self.on_response(member)

        async def ask_other(other: Pool) -> None:
            if (await probe(other, self._pin.timeline)).is_usable and not ended.reason:
                ended.set("another member has responded")
                self.pace.record(patience)
                self._members.leave_silent(member, other)

        # The overdue attempt occupies its connection, so the probe may have to open another.
        self._members.resolve_ahead()
        self._spawn(ask_own())
        with Patience(patience + min(member.connect_time, patience)) as timed_out:
            await wait_any(ended, timed_out)
        if ended.reason:
            return

        for other in self._members.all():
            if other is not member:
                self._spawn(ask_other(other))
        with Patience(PROBE_TIMEOUT) as timed_out:
            await wait_any(ended, timed_out)
