"""Observes who leads an election."""

import asyncio
import functools
from dataclasses import dataclass

from .._callbacks import log
from .._connection.backoff import despite_outage
from .._connection.cluster import Cluster
from .._connection.responses import Message
from ..errors import ClusterChanged
from .feed import Sink

_RETRY_DELAY = 0.5


@dataclass(frozen=True)
class Leader:
    """A term and who leads in it."""

    #: Number of the term: 1 for the election's first one.
    epoch: int
    token: int
    #: ID of the candidate.
    id: str
    #: The value that the leader published, such as its address.
    value: str


@dataclass(frozen=True)
class Event:
    """What happened in an election."""

    #: `started`, `ended`, `proclaimed`, `vacant`, or `gap` for terms that are no longer on record.
    kind: str
    epoch: int
    #: Of `started`, `ended` and `proclaimed`. A proclaimed value has no token.
    leader: Leader | None = None


async def observe(name: str, cluster: Cluster, sink: Sink[Event]) -> None:
    """Send the events of an election to `sink`. After a restore, start again from the current state."""
    while True:
        timeline = cluster.pin.timeline
        try:
            await _observe_until_restore(name, cluster, sink)
        except ClusterChanged:
            if timeline.stranded:
                raise
            if not timeline.ended.reason:
                # The client may yet follow the other cluster.
                await asyncio.sleep(_RETRY_DELAY)
                continue
        log.warning("election %s has lost history; observing from its current state", name)


async def _observe_until_restore(name: str, cluster: Cluster, sink: Sink[Event]) -> None:
    request: Message = {"name": name}
    # After a reconnect, the server repeats events of the latest epoch.
    latest = (0, 0)
    term: Leader | None = None

    async with cluster.stream("/v1/elections/observe", request) as messages:
        async for message in messages:
            if not message and latest[0]:
                seen = term if term is not None and term.epoch == latest[0] else None
                check = functools.partial(_is_on_record, name, cluster, latest[0], seen, latest[1] > 1)
                if not await despite_outage(check, ClusterChanged):
                    return
            event = _event(message)
            if event is None:
                continue

            place = (event.epoch, {"started": 1, "ended": 2}.get(event.kind, 3))
            if event.kind != "proclaimed" and place > latest:
                latest = place
                request["from_epoch"] = max(event.epoch, 1)
                term = event.leader or term
            elif term is not None and event.leader is not None and latest == (event.epoch, 1):
                # A repeated start carries the value that was proclaimed during the disconnection.
                if event.kind == "started" and event.leader.value == term.value:
                    continue
                term = Leader(term.epoch, term.token, term.id, event.leader.value)
                event = Event("proclaimed", term.epoch, Leader(term.epoch, 0, "", term.value))
            else:
                continue

            sink.started.set("started")
            await sink.put(event)


async def _is_on_record(
    name: str, cluster: Cluster, epoch: int, seen: Leader | None, has_ended: bool
) -> bool:
    """Return whether the election has reached `epoch`, with the leader `seen` if there is one."""
    current = await cluster.call("/v1/elections/leader", {"name": name})
    term = leader_of(current.get("term", {}))
    if term.epoch == epoch and has_ended and not current.get("vacant"):
        return False
    if term.epoch > epoch:
        request = {"name": name, "before_epoch": epoch + 1, "limit": 1}
        terms = (await cluster.call("/v1/elections/history", request)).get("terms")
        if not terms:
            # The stream reports terms that were pruned as a gap.
            return True
        term = leader_of(terms[0])
    return term.epoch == epoch and (seen is None or (seen.token, seen.id) == (term.token, term.id))


def leader_of(term: Message) -> Leader:
    candidate = term.get("leader", {})
    return Leader(
        epoch=int(term.get("epoch", 0)),
        token=int(term.get("token", 0)),
        id=str(candidate.get("id", "")),
        value=str(term.get("value", "")),
    )


def _event(told: Message) -> Event | None:
    for kind in ("started", "ended"):
        if kind in told:
            leader = leader_of(told[kind])
            return Event(kind, leader.epoch, leader)
    if "proclaimed" in told:
        epoch, value = int(told["proclaimed"].get("epoch", 0)), str(told["proclaimed"].get("value", ""))
        return Event("proclaimed", epoch, Leader(epoch, 0, "", value))
    if "vacant" in told:
        return Event("vacant", int(told["vacant"].get("epoch", 0)))
    if "gap" in told:
        return Event("gap", int(told["gap"].get("to", 0)))
    return None
