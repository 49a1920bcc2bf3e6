"""Ties a client to one cluster ID. Sessions, watches and logins belong to the ID that they began with."""

import math

from .. import _clock
from .._callbacks import log
from .._latch import Latch
from .._warnings import warn
from .responses import Fault, Mismatch

#: Stands in for the TTL of former holders, if this client has opened no session.
_TTL_DEFAULT = 15.0


class Timeline:
    """What a client knows of one cluster ID."""

    def __init__(self, cluster_id: int) -> None:
        #: 0 until the first response.
        self.cluster_id = cluster_id
        #: The highest revision seen.
        self.revision = 0
        self.responses = 0
        #: The auth token, or `None` until authenticated.
        self.token: str | None = None
        #: The longest TTL of a session, or 0.
        self.ttl = 0.0
        #: The clusters that this one or an earlier one has replaced, and those that have served beside them.
        self.replaced: set[int] = set()
        self.bystanders: set[int] = set()
        #: The other clusters that have executed a request since this one's last response, by their member.
        self.ignorers: dict[object, Mismatch] = {}
        #: Why no endpoint has been of use for a minute.
        self.stranded = ""
        #: Until this time, instances may not have followed from an unrelated cluster yet.
        self.refilled_at = -math.inf
        #: The client has moved to another cluster ID.
        self.ended = Latch()

    @property
    def stop_time(self) -> float:
        """Seconds within which the holders of this cluster stop without it."""
        return self.ttl or _TTL_DEFAULT

    def objection(self, cluster_id: int, is_successor: bool = False) -> str:
        """Return why the client must never move to another cluster, as a relative clause."""
        if cluster_id in self.replaced:
            return "which was replaced"
        return "which has served beside it" if cluster_id in self.bystanders and not is_successor else ""


class Pin:
    """The current timeline of a client. It outlives `close`, and all event loops share it."""

    def __init__(self) -> None:
        self.timeline = Timeline(0)
        self.has_logged_in = False
        self._successors: dict[Timeline, Timeline] = {}
        #: The clusters of which a warning has told.
        self._rejected: set[int] = set()

    @property
    def has_contact(self) -> bool:
        """Whether a member has ever responded."""
        return bool(self.timeline.cluster_id)

    def observe(self, timeline: Timeline, cluster_id: int, revision: int) -> None:
        """Record the response to a request of `timeline`. Raise `Fault` if it must be discarded."""
        if timeline.ended.reason:
            raise Fault(timeline.ended.reason, True)
        if not cluster_id:
            return

        timeline.cluster_id = timeline.cluster_id or cluster_id
        if cluster_id != timeline.cluster_id:
            raise Mismatch(
                "another cluster has responded", {"cluster_id": f"{cluster_id:x}"}, may_be_done=True
            )
        if revision > timeline.revision:
            timeline.revision = revision
        timeline.responses += 1
        timeline.stranded = ""
        timeline.ignorers.clear()

    def follow(self, timeline: Timeline, cluster_id: int, is_successor: bool) -> None:
        """Move from `timeline` to another cluster, unless the client must not."""
        if timeline.ended.reason or timeline.objection(cluster_id, is_successor):
            return

        following = Timeline(cluster_id)
        following.replaced = timeline.replaced | ({timeline.cluster_id} if is_successor else set())
        following.bystanders = timeline.bystanders
        if not is_successor:
            following.refilled_at = _clock.now() + timeline.stop_time
        # Of two threads that notice the change together, only one may move.
        if self._successors.setdefault(timeline, following) is not following:
            return

        self.timeline = following
        self._rejected = set()
        reason = f"the cluster ID has changed from {timeline.cluster_id:x} to {cluster_id:x}"
        timeline.ended.set(reason)
        if is_successor:
            log.warning("%s in a recovery; all sessions are lost", reason)
        else:
            warn(f"{reason} without a recovery; all sessions are lost")

    def rejection(self, cluster_id: int, *, may_be_done: bool) -> Fault:
        """Return the fault of an attempt at another cluster."""
        objection = self.timeline.objection(cluster_id)
        sequel = "which this client follows once all its endpoints have led there for one TTL"
        text = (
            f"expected cluster {self.timeline.cluster_id:x}, but found cluster {cluster_id:x},"
            f" {f'{objection}; check the endpoints' if objection else sequel}"
        )
        if cluster_id not in self._rejected:
            self._rejected.add(cluster_id)
            warn(f"skipping an endpoint: {text}")
        return Fault(text, may_be_done, is_foreign=True)
