"""Finds endpoints that lead to a second cluster, which can grant the same locks.

"Cluster IDs" in docs/internals/holder-protocol.md has the rule.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine
from typing import Any

from .. import _clock
from .._latch import Interrupted, Latch, unless
from ..errors import Error, Refused
from .following import Follower
from .host import Spawn
from .members import Members
from .options import Address
from .pool import Pool
from .probes import Probed, probe
from .responses import Message
from .timeline import Pin, Timeline

TWO_CLUSTERS = "TWO_CLUSTERS"
_FAILED_PRECONDITION = 9
#: Seconds that the pinned cluster gets to elect a leader, and between the probes meanwhile.
_UNREADY_MAX = 5.0
_UNREADY_INTERVAL = 0.25
#: Least seconds between two rounds of probes for another cluster.
_ROUND_INTERVAL = 30.0
#: Seconds that the first request for a grant may wait for such a round.
_FIRST_WAIT = 1.0

Call = Callable[[str, Message], Coroutine[Any, Any, Message]]


class SplitDetector:
    """Refuses grants while another cluster serves beside the pinned one."""

    def __init__(self, members: Members, pin: Pin, follower: Follower, spawn: Spawn, call: Call) -> None:
        self._members = members
        self._pin = pin
        self._follower = follower
        self._spawn = spawn
        self._call = call
        #: The latest round of probes, its timeline, and the earliest time for the next.
        self._probes: dict[Pool, asyncio.Task[None]] = {}
        self._compared: Timeline | None = None
        self._next_round = -math.inf
        self._first_wait: asyncio.Task[None] | None = None

    @property
    def _is_round_due(self) -> bool:
        return self._pin.timeline is not self._compared or _clock.now() >= self._next_round

    @property
    def is_ruled_out(self) -> bool:
        """Whether `rule_out` has nothing to do. Safe to read from any thread."""
        if not self._members.has_choice:
            return True
        has_waited = self._first_wait is not None and self._first_wait.done()
        return has_waited and not self._is_round_due and not self._members.suspects

    def look(self) -> None:
        """Probe all other addresses in the background, if a round is due."""
        timeline = self._pin.timeline
        if not self._members.has_choice or not self._is_round_due:
            return

        self._compared = timeline
        self._next_round = _clock.now() + _ROUND_INTERVAL
        others = self._others(self._members.current)
        self._probes = {other: self._spawn(self._compare(timeline, other)) for other in others}

    async def rule_out(self) -> None:
        """Raise `Refused` if another cluster serves beside the pinned one."""
        if self.is_ruled_out:
            return

        self.look()
        self._first_wait = self._first_wait or self._spawn(self._await_strangers())
        if not self._first_wait.done():
            await asyncio.wait([self._first_wait])

        for refusal in await asyncio.gather(*map(self._verify, self._members.suspects)):
            if refusal is not None:
                raise refusal

    async def _compare(self, timeline: Timeline, other: Pool) -> None:
        refusal = (await probe(other, timeline)).refusal
        if other is not self._members.current:
            other.close_idle()

        if refusal is not None:
            self._follower.consider(timeline, refusal)

    async def _await_strangers(self) -> None:
        """Wait briefly for the probes, unless their addresses may all be members."""
        outstanding = [other for other, task in self._probes.items() if not task.done()]
        if not outstanding or self._members.count_servers() == 1:
            return

        needless = Latch()

        async def check_members() -> None:
            if not await self._has_stranger(outstanding):
                needless.set("all addresses may be members")

        check = self._spawn(check_members())
        with contextlib.suppress(Interrupted):
            await unless(asyncio.wait(list(self._probes.values())), needless, timeout=_FIRST_WAIT)
        check.cancel()

    async def _has_stranger(self, outstanding: list[Pool]) -> bool:
        """Return whether the member list shows that the addresses cannot all be members."""
        try:
            listed = (await self._call("/v3/cluster/member/list", {})).get("members", [])
            urls = [Address.parse(url) for member in listed for url in member.get("clientURLs", [])]
        except Error, ValueError:
            return False

        def is_listed(member: Pool) -> bool:
            return any((url.host, url.port) == (member.address.host, member.address.port) for url in urls)

        has_unlisted = is_listed(self._members.current) and not all(map(is_listed, outstanding))
        return has_unlisted or self._members.count_servers() > len(listed)

    async def _verify(self, suspect: Pool) -> Refused | None:
        """Return the error if a suspect is ready in another cluster while the pinned one serves."""
        timeline = self._pin.timeline
        other = (await probe(suspect, timeline)).refusal
        is_ready = other is not None and (await probe(suspect, Timeline(other.cluster_id))).is_ready
        own = await self._find_ready(timeline, suspect) if is_ready else None
        if other is None or own is None:
            suspect.is_suspect = False
            return None

        timeline.bystanders.add(other.cluster_id)
        text = (
            f"the endpoints lead to two clusters, which can grant the same lock: {own.label} is in cluster"
            f" {timeline.cluster_id:x}, and {suspect.label} is in cluster {other.cluster_id:x};"
            " stop one of them, or remove it from the endpoints"
        )
        return Refused(text, _FAILED_PRECONDITION, TWO_CLUSTERS)

    async def _find_ready(self, timeline: Timeline, refuser: Pool) -> Pool | None:
        """Return a ready member of the cluster of `timeline`. Wait for the end of an election."""

        async def probe_one(member: Pool) -> tuple[Pool, Probed]:
            return member, await probe(member, timeline)

        give_up = _clock.now() + _UNREADY_MAX
        while True:
            is_unready = False
            probes: list[asyncio.Task[tuple[Pool, Probed]]]
            probes = [self._spawn(probe_one(other)) for other in self._others(refuser)]
            for response in asyncio.as_completed(probes):
                member, probed = await response
                if probed.is_ready:
                    return member
                is_unready |= probed.is_unready

            if not is_unready or _clock.now() >= give_up:
                return None
            await asyncio.sleep(_UNREADY_INTERVAL)

    def _others(self, member: Pool) -> list[Pool]:
        return [other for other in self._members.all() if other is not member]
