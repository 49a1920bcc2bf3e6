"""Tells a recovery from endpoints that lead to a second cluster, which can grant the same locks.

"Cluster IDs" in docs/internals/holder-protocol.md has the rule.
"""

from __future__ import annotations

import asyncio
import contextlib
import math

from .. import _clock
from .._warnings import warn
from .host import Spawn
from .members import Members
from .pool import Pool
from .probes import probe
from .responses import Fault, Mismatch
from .timeline import Pin, Timeline

#: Seconds that the pinned cluster gets to elect a leader, and between the probes meanwhile.
_UNREADY_MAX = 5.0
_UNREADY_INTERVAL = 0.25


class SplitDetector:
    """Keeps a client with its cluster while that serves, and warns of the others."""

    def __init__(self, members: Members, pin: Pin, spawn: Spawn) -> None:
        self._members = members
        self._pin = pin
        self._spawn = spawn
        #: The latest decision about each other cluster, by its ID.
        self._decisions: dict[int, asyncio.Task[None]] = {}
        self._reported: set[str] = set()

    def on_opening(self, timeline: Timeline) -> None:
        """Probe all other addresses in the background, once for each cluster ID."""
        if timeline.is_compared or not self._members.has_choice:
            return

        timeline.is_compared = True
        for other in self._others(self._members.current):
            self._spawn(self._compare(timeline, other))

    def on_refusal(self, member: Pool, refusal: Mismatch) -> Fault:
        """Return the fault of an attempt at another cluster. Calls try other members during the decision."""
        is_settled = refusal.cluster_id in (0, self._pin.timeline.cluster_id, *self._pin.unrelated)
        try:
            if is_settled or not self._others(member):
                self._pin.observe(refusal.cluster_id, refusal.revision, False)
            else:
                decision = self._decisions.get(refusal.cluster_id)
                if decision is None or decision.done():
                    self._decisions[refusal.cluster_id] = self._spawn(self._decide(member, refusal))
                self._pin.check(refusal.cluster_id, refusal.revision, False)
        except Fault as foreign:
            return foreign
        return refusal

    async def _compare(self, timeline: Timeline, other: Pool) -> None:
        refusal = (await probe(other, timeline)).refusal
        if other is not self._members.current:
            other.close_idle()

        if refusal is not None:
            self._on_split(timeline, other, refusal)

    async def _decide(self, member: Pool, refusal: Mismatch) -> None:
        """Follow the cluster of `member`, unless the pinned one serves."""
        timeline = self._pin.timeline
        if await self._is_serving(timeline, member):
            self._on_split(timeline, member, refusal)
        elif not timeline.ended.reason:
            with contextlib.suppress(Fault):
                self._pin.observe(refusal.cluster_id, refusal.revision, False)

    async def _is_serving(self, timeline: Timeline, refuser: Pool) -> bool:
        give_up = _clock.now() + _UNREADY_MAX
        while True:
            is_unready = False
            probes = [self._spawn(probe(other, timeline)) for other in self._others(refuser)]
            for response in asyncio.as_completed(probes):
                probed = await response
                if probed.cost < math.inf:
                    return True
                is_unready |= probed.is_unready

            if not is_unready or _clock.now() >= give_up:
                return False
            await asyncio.sleep(_UNREADY_INTERVAL)

    def _others(self, member: Pool) -> list[Pool]:
        return [other for other in self._members.all() if other is not member]

    def _on_split(self, timeline: Timeline, other: Pool, refusal: Mismatch) -> None:
        self._pin.note_bystander(timeline, refusal)

        text = (
            f"the endpoints lead to two clusters, which can grant the same lock: {other.address.text} is in"
            f" cluster {refusal.cluster_id:x}, but this client uses cluster {timeline.cluster_id:x};"
            " run `tenure doctor` with these endpoints"
        )
        if text not in self._reported:
            self._reported.add(text)
            warn(text)
