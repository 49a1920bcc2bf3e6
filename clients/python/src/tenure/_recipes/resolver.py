"""Finds the instances of a service, and keeps them up to date."""

import asyncio
import functools
import itertools
import os
import random
import weakref
from collections.abc import Mapping
from dataclasses import dataclass

from .. import _clock
from .._callbacks import log
from .._connection.cluster import Cluster
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message
from .._holder.scope import Scope, Scopes
from .._latch import Latch, running_loop, schedule, wait_any
from .._warnings import warn
from ..errors import Closed, Error

#: The limits of the watches that no resolver uses. They outlast an outage for callers that resolve for each
#: request.
_IDLE_VIEWS_MAX = 64
_IDLE_SECONDS_MAX = 600.0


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

    While no member answers, the instances that were known last remain. There are none after the client's end.
    """

    def __init__(self, scopes: Scopes, service: str) -> None:
        self._scopes = scopes
        self._service = service
        self._is_closed = False
        self._closings = scopes.closings
        #: What an earlier event loop or the parent process has known.
        self._inherited = _NONE
        self._start()

    def _start(self) -> None:
        self._scope = self._scopes.open()
        self._view = _View.use(self._scope, self._service)
        self._release = weakref.finalize(self, self._view.release_soon, os.getpid())
        self._release.atexit = False

    async def ready(self) -> Resolver:
        """Wait until the instances are known. If an outage outlasts the timeout, start with none."""
        view = self._view
        try:
            left = view.give_up - _clock.now()
            if left > 0 and not await wait_any(view.settled, self._scope.closed, timeout=left):
                warn(f"cannot resolve service {self._service} yet: {self._scope.cluster.last_failure}")
            if self._scope.closed.reason:
                raise Closed
            if view.refusal is not None:
                raise view.refusal
        except BaseException:
            self.close()
            raise
        return self

    @property
    def all(self) -> list[Instance]:
        """The instances that receive traffic, ordered by ID. Weight 0 counts only if all have it."""
        return list(self._instances().shares[0])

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
        """Give the resolver up. That ends nothing that another resolver needs."""
        self._is_closed = True
        self._release()

    @property
    def _has_ended(self) -> bool:
        is_shut_down = bool(self._scopes.shutdown.grace_over.reason)
        return self._is_closed or is_shut_down or self._closings != self._scopes.closings

    async def _resume_after_fork(self) -> None:
        if self._scope.process != os.getpid() and not self._has_ended:
            self._restart()
            await wait_any(self._view.settled, timeout=ATTEMPT_TIMEOUT)

    def _restart(self) -> None:
        self._inherited = self._view.instances or self._inherited
        self._start()

    def _instances(self) -> _Instances:
        if self._has_ended and not self._view.is_following:
            return _NONE
        # The resolver continues in a later `asyncio.run`.
        if self._scope.cluster.loop.is_closed() and not self._has_ended and running_loop():
            self._restart()
        return self._view.instances or self._inherited


class _Instances:
    """One state of a service. It is replaced instead of changed, as other threads read it."""

    def __init__(self, by_id: dict[str, Instance]) -> None:
        self.by_id = by_id

    @functools.cached_property
    def shares(self) -> tuple[list[Instance], list[int]]:
        """The instances that receive traffic, and the running total of their weights."""
        routable = [instance for _, instance in sorted(self.by_id.items())]
        receivers = [instance for instance in routable if instance.weight > 0] or routable
        return receivers, list(itertools.accumulate(max(one.weight, 1) for one in receivers))


_NONE = _Instances({})


class _View:
    """The one watch of a service in a scope. It refers to no resolver, so that those can be dropped."""

    @staticmethod
    def use(scope: Scope, service: str) -> _View:
        """Return the service's watch, which lasts at least until `release_soon`."""
        view = scope.views.pop(service, None)
        if isinstance(view, _View) and view.is_following and view.refusal is None:
            view._cancel_expiry()
        else:
            view = _View(scope, service)
        view._users += 1
        scope.views[service] = view
        return view

    def __init__(self, scope: Scope, service: str) -> None:
        self.service = service
        #: `None` until the first snapshot.
        self.instances: _Instances | None = None
        self.heard = _clock.now()
        #: The first snapshot, or a refusal, has arrived.
        self.settled = Latch()
        #: Ends the wait for that.
        self.give_up = self.heard + scope.cluster.options.timeout
        #: What has prevented the first snapshot.
        self.refusal: Error | None = None
        self._scope = scope
        self._users = 0
        self._expiry: asyncio.TimerHandle | None = None
        self._task = scope.follow(self.follow(scope.cluster))

    @property
    def is_following(self) -> bool:
        return not (self._task.done() or self._task.cancelling())

    def release_soon(self, process: int) -> None:
        """Give up one use, from any thread. A forked process has none."""
        if os.getpid() == process:
            schedule(self._scope.cluster.loop, self._release)

    def _release(self) -> None:
        self._users -= 1
        if self._users:
            return
        if self.refusal is not None or self._scope.views.get(self.service) is not self:
            self._stop()
            return

        self._expiry = self._scope.cluster.loop.call_later(_IDLE_SECONDS_MAX, self._stop)
        if len(self._scope.views) > _IDLE_VIEWS_MAX:
            idle = [one for one in self._scope.views.values() if isinstance(one, _View) and not one._users]
            for view in idle[:-_IDLE_VIEWS_MAX]:
                view._stop()

    def _cancel_expiry(self) -> None:
        if self._expiry is not None:
            self._expiry.cancel()

    def _stop(self) -> None:
        self._cancel_expiry()
        self._task.cancel()
        if self._scope.views.get(self.service) is self:
            del self._scope.views[self.service]

    async def follow(self, cluster: Cluster) -> None:
        while True:
            timeline = cluster.pin.timeline
            # An unrelated cluster lacks the instances that have not followed it yet.
            if self.instances is not None and self.instances.by_id:
                await asyncio.sleep(max(timeline.refilled_at - _clock.now(), 0))
            try:
                await self._watch(cluster)
            except Error as error:
                if timeline.ended.reason:
                    continue
                log.warning("cannot watch service %s: %s", self.service, error)
                self.refusal = error if self.instances is None else None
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
                    self.refusal = None
                    self.settled.set("known")
                elif "delta" in message and self.instances is not None:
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
