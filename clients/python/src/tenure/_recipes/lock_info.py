"""The state of a lock, as others see it."""

from collections.abc import Mapping
from dataclasses import dataclass

from .._connection.responses import Message
from ..errors import Busy


@dataclass(frozen=True)
class Contender:
    """A holder of a lock, or a waiter."""

    #: `HOST:PID`, or the owner ID if the labels do not name a process.
    name: str
    owner: str
    session: int
    #: `exclusive`, `shared` or `permits`.
    mode: str
    permits: int
    #: 0 for a waiter.
    token: int
    labels: Mapping[str, str]


@dataclass(frozen=True)
class LockInfo:
    """The holders and the queue of a lock, with at most 1,000 entries each."""

    holders: list[Contender]
    #: Former holders that block the lock because they may still be working.
    revoked: list[Contender]
    #: In the order in which they are served.
    waiters: list[Contender]
    #: Number of permits; 0 unless the lock is a semaphore.
    capacity: int
    #: A lock delay is in progress.
    is_delayed: bool

    def waits_for(self, waiter: str, owners: set[str]) -> bool:
        """Return whether the owner `waiter` cannot be served before one of `owners` releases."""
        held = [one for one in self.holders + self.revoked if one.owner in owners]
        if not held:
            return False

        free = self.capacity - sum(one.permits for one in held)
        is_blocked = False
        for one in self.waiters:
            is_blocked |= one.mode == "exclusive" or one.mode != held[0].mode
            is_blocked |= one.mode == "permits" and one.permits > free
            if one.owner == waiter:
                return is_blocked
        return held[0].mode == "exclusive"


def inspect_request(name: str) -> tuple[str, Message]:
    """Return the path and the request for `lock_info`."""
    return "/v1/locks/inspect", {"name": name, "limit": 1_000}


def lock_info(name: str, response: Message) -> LockInfo:
    """Convert the response of `Locks.Inspect`."""
    summary = response.get("lock", {})
    waiters = [
        _contender({**waiter, **spec})
        for waiter in response.get("waiters", [])
        for spec in waiter.get("locks", [])
        if spec.get("name") == name
    ]
    return LockInfo(
        holders=[_contender(holder) for holder in response.get("holders", [])],
        revoked=[_contender(holder) for holder in summary.get("revoked", [])],
        waiters=waiters,
        capacity=int(summary.get("capacity", 0)),
        is_delayed="delay" in summary,
    )


def busy(text: str, obstacle: Message) -> Busy:
    """Return the error for a lock that is not available, with the reason appended to `text`."""
    holders = [_contender(holder) for holder in obstacle.get("holders", []) + obstacle.get("revoked", [])]
    is_delayed = "delay" in obstacle
    if holders:
        text += f"; held by {', '.join(holder.name for holder in holders)}"
    elif is_delayed:
        text += "; a lock delay is in progress"
    return Busy(text, name=obstacle.get("name", ""), holders=holders, is_delayed=is_delayed)


def _contender(message: Message) -> Contender:
    labels = message.get("labels", {})
    owner = str(message.get("owner_id", ""))
    return Contender(
        name=f"{labels['host']}:{labels['pid']}" if {"host", "pid"} <= labels.keys() else owner,
        owner=owner,
        session=int(message.get("session_id", 0)),
        mode=str(message.get("mode", "exclusive")).removeprefix("LOCK_MODE_").lower(),
        permits=int(message.get("permits", 0)),
        token=int(message.get("token", 0)),
        labels=labels,
    )
