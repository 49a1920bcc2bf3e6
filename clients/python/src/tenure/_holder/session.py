"""Leases that are renewed while this process lives.

A lease tells by this machine's clock when it must be treated as lost, whatever the network does.
"""

import asyncio
import contextvars
import os
import random
import secrets

from .. import _clock
from .._callbacks import log
from .._connection.backoff import Backoff
from .._connection.cluster import Cluster
from .._connection.patience import awake
from .._connection.responses import Fault
from .._latch import Latch, schedule
from ..errors import Error, Lost, Refused
from .deadline import Deadline

NOT_FOUND = 5
CLOSED = "it was closed"
_FORKED = "it belongs to the process that forked this one"


class Session:
    """A lease that is renewed until it is closed or lost."""

    def __init__(self, cluster: Cluster, identity: int, deadline: Deadline) -> None:
        self.cluster = cluster
        self.deadline = deadline
        #: The lease ID. Keys can be attached to it.
        self.id = identity
        self.loss = Latch()
        #: The last refusal since a renewal was confirmed.
        self._refusal = ""
        self._process = os.getpid()
        self._tasks = [cluster.spawn(self._renew())]
        self._timer = cluster.loop.call_soon(self._watch_deadline, context=contextvars.Context())
        self.loss.on_set(lambda _: schedule(cluster.loop, self._on_lost))

        self.timeline = cluster.pin.timeline
        unsubscribe = self.timeline.ended.on_set(self._on_cluster_change)
        self.loss.on_set(lambda _: unsubscribe())

    @staticmethod
    async def grant(cluster: Cluster, ttl: int) -> Session:
        """Grant a plain etcd lease."""
        # The ID is chosen here, so that a repeated request grants no second lease.
        identity = secrets.randbits(62) + 1
        sent: list[float] = []
        try:
            response = await cluster.call("/v3/lease/grant", {"ID": identity, "TTL": ttl}, sent=sent)
        except Refused as error:
            if "already exists" not in str(error):
                raise
            response = await cluster.call("/v3/lease/keepalive", {"ID": identity}, sent=sent)

        deadline = Deadline.confirmed(float(response.get("TTL", 0)), sent[-1], _clock.now())
        return Session(cluster, identity, deadline)

    @property
    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked process, which must not use it."""
        return os.getpid() != self._process

    @property
    def is_renewed(self) -> bool:
        """Whether the session is valid and its renewals continue."""
        return bool(self.remaining) and not self._tasks[0].done()

    @property
    def remaining(self) -> float:
        """Seconds for which everything that depends on the session may still be relied on."""
        if self.is_inherited:
            return 0.0
        left = self.deadline.stop_at - _clock.now()
        if left <= 0:
            self.loss.set(
                "no renewal was confirmed in time" + (f": {self._refusal}" if self._refusal else "")
            )
        return 0.0 if self.loss.reason else left

    @property
    def remaining_at_server(self) -> float:
        """Seconds after which the server may grant to others what the session holds."""
        return max(self.deadline.end_at - _clock.now(), 0.0)

    def check(self) -> None:
        """Raise `Lost` if the session has ended. Sends no request."""
        if not self.remaining:
            raise Lost(self.loss.reason or _FORKED)

    def stop_renewing(self) -> None:
        """Let the session end after its TTL."""
        self._tasks[0].cancel()

    async def close(self) -> None:
        """End the session at once, with everything that it holds."""
        if self.is_inherited or (self.cluster.is_closed and self.loss.reason == CLOSED):
            return

        self.loss.set(CLOSED)
        try:
            # Also in a later timeline, which may have restored the lease. Its random ID is this client's.
            await self.cluster.call("/v3/lease/revoke", {"ID": self.id})
        except Refused as error:
            if error.code != NOT_FOUND:
                raise

    def _watch_deadline(self) -> None:
        if left := self.remaining:
            self._timer = self.cluster.loop.call_later(min(left, _clock.TICK), self._watch_deadline)

    def _on_cluster_change(self, reason: str) -> None:
        # The callbacks of an inherited session belong to the parent's event loop.
        if not self.is_inherited:
            self.loss.set(reason)

    def _on_lost(self) -> None:
        self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        if self.loss.reason != CLOSED:
            log.warning("session %x is lost: %s", self.id, self.loss.reason)

    def _on_renewal(self, error: Exception | None) -> None:
        if error is not None:
            log.info("cannot renew session %x, %.1f s left: %s", self.id, self.remaining, error)

    async def _renew(self) -> None:
        backoff = Backoff()
        due = self.deadline.beat_at(random.random())
        while True:
            await _clock.sleep_until(due)
            # A session that was reported as lost must not be renewed, as it would come back to life.
            if not self.remaining:
                return

            sent = _clock.now()
            started = awake()
            try:
                ttl = await self._beat()
            except Lost as error:
                self.loss.set(str(error))
                return
            except (Fault, Error) as error:
                # Any other error is retried, more often as the deadline approaches.
                is_unusable = isinstance(error, Fault) and (error.is_foreign or error.is_untrusted)
                if isinstance(error, Refused) or is_unusable:
                    self._refusal = str(error)
                self._on_renewal(error)
                await asyncio.sleep(min(backoff.pause(), max(self.remaining / 8, 0.02)))
                continue

            # The confirmation may arrive too late, for example if this process was suspended.
            if not self.remaining:
                return
            self.deadline = self.deadline.renewed(ttl, sent, sent + awake() - started)
            self._refusal = ""
            self._on_renewal(None)
            backoff = Backoff()
            due = self.deadline.beat_at(random.random())

    async def _beat(self) -> float:
        """Renew once and return the new TTL. Raise `Lost` if the session has ended."""
        timeout = self.deadline.attempt(_clock.now())
        response = await self.cluster.once("/v3/lease/keepalive", {"ID": self.id}, timeout)
        ttl = float(response.get("TTL", 0))
        if ttl <= 0:
            raise Lost("the server ended it")
        return ttl
