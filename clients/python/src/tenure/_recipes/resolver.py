"""Finds the instances of a service, and keeps them up to date."""

import asyncio
import functools
import itertools
import os
import random
from collections.abc import Mapping
from dataclasses import dataclass

from .. import _clock
from .._callbacks import log
from .._connection.cluster import Cluster
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message
from .._holder.scope import Scopes
from .._latch import Latch, running_loop, wait_any
from ..errors import Closed, Error, Unavailable
from .feed import cancel_when_dropped


@dataclass(frozen=True)
class Instance:
    """An instance of a service that may be sent work."""

    id: str
    host: str
    port: int
    labels: Mapping[str, str]
    zone: str
    version: str
    #: Share of the traffic relative to other instances.
    weight: int
    #: All endpoints, by name.
    endpoints: Mapping[str, tuple[str, int]]


class Resolver:
    """The routable instances of a service, kept up to date.

    While no member answers, the instances that were known last remain.
    """

    def __init__(self, scopes: Scopes, service: str) -> None:
        self._scopes = scopes
        self._view = _View(service)
        self._is_closed = False
        self._closings = scopes.closings
        self._start()

    def _start(self) -> None:
        self._scope = self._scopes.open()
        cluster = self._scope.cluster
        self._view.settled = Latch()
        self._cancel = cancel_when_dropped(self, self._scope.follow(self._view.follow(cluster)))

    async def ready(self) -> Resolver:
        """Wait until the current instances are known, for at most the client's timeout."""
        timeout = self._scopes.options.timeout
        try:
            if not await wait_any(self._view.settled, self._scope.closed, timeout=timeout):
                raise Unavailable(f"cannot resolve {self._view.service}: no response within {timeout} s")
            if self._view.failure is not None or not self._view.settled.reason:
                raise self._view.failure or Closed()
        except BaseException:
            self.close()
            raise
        return self

    @property
    def all(self) -> list[Instance]:
        """All instances, ordered by ID."""
        return [instance for _, instance in sorted(self._instances().by_id.items())]

    @property
    def age(self) -> float:
        """Seconds since the registry was last heard. It sends a sign of life every ten seconds."""
        return _clock.now() - self._view.heard

    def pick(self) -> Instance | None:
        """Return a random instance by weight, or `None` if there is none.

        Instances with weight 0 are picked only if all have it.
        """
        receivers, sums = self._instances().shares
        return random.choices(receivers, cum_weights=sums)[0] if receivers else None

    def close(self) -> None:
        """Stop following the registry."""
        self._is_closed = True
        self._cancel()

    @property
    def _has_ended(self) -> bool:
        is_shut_down = bool(self._scopes.shutdown.grace_over.reason)
        return self._is_closed or is_shut_down or self._closings != self._scopes.closings

    async def _resume_after_fork(self) -> None:
        if self._scope.process != os.getpid() and not self._has_ended:
            self._start()
            await wait_any(self._view.settled, timeout=ATTEMPT_TIMEOUT)

    def _instances(self) -> _Instances:
        # The resolver continues in a later `asyncio.run`.
        if self._scope.cluster.loop.is_closed() and not self._has_ended and running_loop():
            self._start()
        return self._view.instances


class _Instances:
    """One state of a service. It is replaced instead of changed, as other threads read it."""

    def __init__(self, by_id: dict[str, Instance]) -> None:
        self.by_id = by_id

    @functools.cached_property
    def shares(self) -> tuple[list[Instance], list[int]]:
        """The instances that receive traffic, and the running total of their weights."""
        routable = list(self.by_id.values())
        receivers = [instance for instance in routable if instance.weight > 0] or routable
        return receivers, list(itertools.accumulate(max(one.weight, 1) for one in receivers))


class _View:
    """The state of a resolver. Its task must not refer to the resolver, which could then never be dropped."""

    def __init__(self, service: str) -> None:
        self.service = service
        self.instances = _Instances({})
        self.heard = _clock.now()
        #: The first snapshot, or `failure`, has arrived.
        self.settled = Latch()
        self.failure: Error | None = None

    async def follow(self, cluster: Cluster) -> None:
        while True:
            timeline = cluster.pin.timeline
            try:
                await self._watch(cluster)
            except Error as error:
                if timeline.ended.reason:
                    continue
                log.warning("cannot watch service %s: %s", self.service, error)
                self.failure = error
                self.settled.set("failed")
            await asyncio.sleep(ATTEMPT_TIMEOUT)

    async def _watch(self, cluster: Cluster) -> None:
        # Every opening starts with a snapshot, which is also correct after a restore.
        request = {"services": {"service": self.service}, "selector": {"routable": True}}
        snapshot: dict[str, Instance] = {}
        async with cluster.stream("/v1/registry/watch", request) as messages:
            async for message in messages:
                if message:
                    self.heard = _clock.now()
                if not message or "reset" in message:
                    snapshot = {}
                elif "snapshot_part" in message:
                    snapshot.update(_instances(message["snapshot_part"].get("instances", [])))
                elif "snapshot_end" in message:
                    self.instances = _Instances(snapshot)
                    snapshot = {}
                    self.failure = None
                    self.settled.set("known")
                elif "delta" in message:
                    instances = {**self.instances.by_id, **_instances(message["delta"].get("upserts", []))}
                    for removal in message["delta"].get("removals", []):
                        instances.pop(removal["id"], None)
                    self.instances = _Instances(instances)


def _instances(told: list[Message]) -> dict[str, Instance]:
    return {instance.id: instance for instance in map(_instance, told)}


def _instance(told: Message) -> Instance:
    own = told["registration"]
    listed = own.get("endpoints", [])
    first = listed[0] if listed else {}
    return Instance(
        id=str(own["id"]),
        host=str(first.get("host", "")),
        port=int(first.get("port", 0)),
        labels=own.get("labels", {}),
        zone=str(own.get("zone", "")),
        version=str(own.get("version", "")),
        weight=int(told.get("weight", 0)),
        endpoints={str(one.get("name", "")): (str(one["host"]), int(one["port"])) for one in listed},
    )
