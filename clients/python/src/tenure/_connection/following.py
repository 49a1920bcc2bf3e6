"""Decides when a client moves to another cluster.

"Cluster IDs" in docs/internals/holder-protocol.md has the rule.
"""

import asyncio

from .. import _clock
from .host import Spawn
from .members import Members
from .pool import Pool
from .probes import Probed, probe
from .responses import Mismatch
from .timeline import Pin, Timeline

#: Seconds between two rounds of probes while endpoints lead to another cluster.
_ROUND_INTERVAL = 1.0
#: Seconds after which loops end, if every endpoint leads to a cluster that the client does not follow.
_STRANDED_AFTER = 60.0
#: Delay of the probe that asks a new cluster which ones it replaces. Short programs need none.
_INQUIRY_DELAY = 0.25
_INQUIRY_INTERVAL = 10.0


class Follower:
    """Watches the other clusters at a client's endpoints."""

    def __init__(self, members: Members, pin: Pin, spawn: Spawn) -> None:
        self._members = members
        self._pin = pin
        self._spawn = spawn
        self._watching: asyncio.Task[None] | None = None
        self._inquired: Timeline | None = None

    def inquire(self, timeline: Timeline) -> None:
        """Learn in the background which clusters that of `timeline` replaces."""
        if timeline is not self._inquired and not self._members.is_closed:
            self._inquired = timeline
            self._spawn(self._inquire(timeline))

    def consider(self, timeline: Timeline, refusal: Mismatch) -> None:
        """Judge the cluster that has refused a call or a probe of `timeline`."""
        if refusal.is_successor:
            self._pin.follow(timeline, refusal.cluster_id, is_successor=True)

        is_idle = self._watching is None or self._watching.done()
        if is_idle and not timeline.ended.reason and not self._members.is_closed:
            self._watching = self._spawn(self._watch(timeline, {refusal.cluster_id}))

    async def _inquire(self, timeline: Timeline) -> None:
        await asyncio.sleep(_INQUIRY_DELAY)
        while not timeline.ended.reason:
            if (await probe(self._members.current, timeline)).is_usable:
                return
            await asyncio.sleep(_INQUIRY_INTERVAL)

    async def _watch(self, timeline: Timeline, refusers: set[int]) -> None:
        """Make rounds of probes until the client has moved, or no other cluster is left to judge."""
        previous: object = None
        since = 0.0

        while not timeline.ended.reason:
            began = _clock.now()
            elsewhere = await self._find_clusters(timeline, refusers)
            if previous != (elsewhere, timeline.responses):
                previous = (elsewhere, timeline.responses)
                since = _clock.now()
                timeline.stranded = ""
            if elsewhere:
                self._conclude(timeline, elsewhere, began - since)

            await asyncio.sleep(_ROUND_INTERVAL)
            if elsewhere is None:
                return
            refusers = set()

    async def _find_clusters(self, timeline: Timeline, refusers: set[int]) -> set[int] | None:
        """Return the other clusters if all endpoints lead to those, and `None` if none needs watching."""
        members = self._members.all()
        results = await asyncio.gather(*(self._probe(member, timeline) for member in members))
        refusing = {member: one.refusal for member, one in zip(members, results, strict=True) if one.refusal}
        others = {refusal.cluster_id for refusal in refusing.values()}

        if any(one.is_ready for one in results):
            timeline.bystanders |= others | refusers
            return None
        if not others:
            return None
        has_own = any(one.is_unready for one in results)
        return others if not has_own and self._members.is_covered_by(refusing) else set()

    async def _probe(self, member: Pool, timeline: Timeline) -> Probed:
        probed = await probe(member, timeline)
        if probed.lacks_method:
            # Only a call shows the cluster of etcd.
            return probed._replace(refusal=timeline.ignorers.get(member))
        if probed.refusal is not None:
            # Behind a load balancer, only a new connection reaches another member.
            member.close_idle()
            self.consider(timeline, probed.refusal)
        return probed

    def _conclude(self, timeline: Timeline, others: set[int], lasted: float) -> None:
        """Act on endpoints that have led only to `others` for so many seconds."""
        objection = "which differ" if len(others) > 1 else timeline.objection(min(others))
        if not objection and lasted >= timeline.stop_time:
            self._pin.follow(timeline, min(others), is_successor=False)
        elif objection and lasted >= _STRANDED_AFTER:
            names = " and ".join(f"{other:x}" for other in sorted(others))
            timeline.stranded = (
                f"expected cluster {timeline.cluster_id:x}, but for a minute all endpoints have led to"
                f" {names}, {objection}; check the endpoints, and restart the application"
            )
