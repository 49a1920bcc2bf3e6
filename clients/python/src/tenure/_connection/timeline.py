"""Ties a client to one cluster ID, and decides what a response with another one means.

Every recovery draws a new cluster ID. Sessions, watches and logins belong to the ID that they began with.
"""

from .._callbacks import log
from .._latch import Latch
from .._warnings import warn
from .responses import Fault, Mismatch


class Timeline:
    """What a client knows of one cluster ID."""

    def __init__(self, cluster_id: int) -> None:
        #: 0 until the first response.
        self.cluster_id = cluster_id
        #: The highest revision seen.
        self.revision = 0
        #: The auth token, or `None` until authenticated.
        self.token: str | None = None
        #: The client has moved to another cluster ID, and never returns.
        self.ended = Latch()


class Pin:
    """The current timeline of a client. It outlives `close`, and all event loops share it."""

    def __init__(self) -> None:
        self.timeline = Timeline(0)
        self._known: dict[int, Timeline] = {}
        #: The clusters that have run beside the pinned one without being recovered from it.
        self.unrelated: set[int] = set()
        self.has_logged_in = False

    @property
    def has_contact(self) -> bool:
        """Whether a member has ever responded."""
        return bool(self.timeline.cluster_id)

    def observe(self, cluster_id: int, revision: int, may_be_done: bool) -> None:
        """Record a response. Follow another cluster, unless `check` raises `Fault` for it."""
        if not cluster_id:
            return

        current = self.timeline
        if not current.cluster_id:
            current.cluster_id = cluster_id
            self._known[cluster_id] = current
        if cluster_id == current.cluster_id:
            current.revision = max(current.revision, revision)
            return

        self.check(cluster_id, revision, may_be_done)

        # Two threads that notice the change together must agree on the successor.
        successor = self._known.setdefault(cluster_id, Timeline(cluster_id))
        successor.revision = max(successor.revision, revision)
        self.timeline = successor
        current.ended.set(f"the cluster ID has changed from {current.cluster_id:x} to {cluster_id:x}")
        log.warning("%s, for example in a restore; all sessions are lost", current.ended.reason)

    def check(self, cluster_id: int, revision: int, may_be_done: bool) -> None:
        """Raise `Fault` if another cluster is behind, was left, or is unrelated."""
        current = self.timeline
        is_new = cluster_id not in self._known
        other = self._known.setdefault(cluster_id, Timeline(cluster_id))
        if other.ended.reason or revision < current.revision or cluster_id in self.unrelated:
            text = (
                f"the member belongs to cluster {cluster_id:x} at revision {revision}, but this client uses"
                f" cluster {current.cluster_id:x} at revision {current.revision};"
                " restart the application if the change is intended, or else check the endpoints or restore"
                " the data"
            )
            if is_new:
                warn(f"skipping an endpoint: {text}")
            raise Fault(text, may_be_done, is_foreign=True)

    def note_bystander(self, timeline: Timeline, refusal: Mismatch) -> None:
        """Record that another cluster has refused a request while that of `timeline` served."""
        if not refusal.is_successor and not timeline.ended.reason:
            self.unrelated.add(refusal.cluster_id)
