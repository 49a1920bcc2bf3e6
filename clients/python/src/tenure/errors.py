"""Errors of calls. The type tells whether a call may have been executed."""

# Without this, `inspect.signature` and `mock.create_autospec` fail on names that only type checkers import.
from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._recipes.lock_info import Contender
    from ._recipes.observer import Leader


class Error(Exception):
    """The base of all errors of this package."""


class Decline(Exception):
    """Raised by a rank function that declines. Every reader of the election sees its text."""


class Unavailable(Error):
    """The call was certainly not executed: no member could be reached, or there was no leader."""


class Untrusted(Unavailable):
    """The TLS handshake with every endpoint was rejected, by either side. The text gives the reason."""


class OutcomeUnknown(Error):
    """The call may have been executed: its response was lost. Look at the result before repeating it."""


class ClusterChanged(OutcomeUnknown):
    """The call met another cluster ID, as after a restore. It may have been executed in either cluster.

    Later calls go to a recovered cluster at once, and to most others after one TTL.
    """

    #: As in `Refused`.
    reason = "CLUSTER_CHANGED"


class Busy(Error):
    """The lock or term was not granted before the timeout."""

    def __init__(
        self,
        *args: object,
        name: str = "",
        holders: Sequence[Contender] = (),
        is_delayed: bool = False,
        leader: Leader | None = None,
    ) -> None:
        super().__init__(*args)
        #: The election, or the first of the requested locks that was not available.
        self.name = name
        #: Some or all holders of that lock, including revoked ones that may still be working.
        self.holders = list(holders)
        #: A lock delay of that lock is in progress.
        self.is_delayed = is_delayed
        #: The leader of the election, if it is known.
        self.leader = leader


class Lost(Error):
    """The lock, the term or the session has ended. The text gives the reason."""


class Stale(Error):
    """The guard no longer holds, so another client may be the holder. Nothing was written."""


class Refused(Error):
    """The server understood the request and refused it."""

    def __init__(self, text: str, code: int = 0, reason: str = "") -> None:
        super().__init__(text)
        #: The gRPC status code.
        self.code = code
        #: A machine-readable reason, such as `NAME_INVALID`. Empty if the server gives none.
        self.reason = reason

    def __str__(self) -> str:
        text = super().__str__()
        if text == "etcdserver: user name is empty":
            return f"{text}; authentication is enabled: set `user` or TENURE_USER"
        return text


class Compacted(Refused):
    """The requested revision is no longer available. Read the current state and continue from there."""


class Deadlock(Busy):
    """The caller would wait for a lock or term that an enclosing `with` block of its own holds.

    Waiting for another task, or for a grant from `acquire`, is not detected.
    """


class Closed(Error):
    """The client was closed while the call was in progress, or has been shut down."""

    def __init__(self, text: str = "the client was closed") -> None:
        super().__init__(text)
