"""The client for asyncio. `tenure.Client` has the same methods without `await`.

async with Client("10.0.0.7:2379,10.0.0.8:2379") as db:
    async with db.lock("jobs/nightly") as held:
        await held.kv.put("jobs/nightly/step", "7")
"""

import asyncio
import functools
import inspect
import math
from annotationlib import Format
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Unpack, cast

from ._clock import Duration, to_seconds, whole_seconds
from ._connection.options import Options
from ._holder.scope import Scopes
from ._holder.session import Session
from ._recipes.election import Candidacy, Candidate, Election, Term
from ._recipes.feed import Feed
from ._recipes.held import Held, innermost
from ._recipes.kv import Change, Compare, Delete, Get, Key, Kv, Listing, Pair, Put, TxnResult
from ._recipes.lock import Lock, Locked, Names
from ._recipes.lock_info import Contender, LockInfo
from ._recipes.observer import Event, Leader
from ._recipes.once import OnceResult, Run
from ._recipes.options import LockOptions
from ._recipes.registry import Registered, registration
from ._recipes.resolver import Instance, Resolver

__all__ = [
    "Candidacy",
    "Candidate",
    "Change",
    "Client",
    "Compare",
    "Contender",
    "Delete",
    "Election",
    "Event",
    "Feed",
    "Get",
    "Held",
    "Instance",
    "Key",
    "Kv",
    "Leader",
    "Listing",
    "Lock",
    "LockInfo",
    "Locked",
    "OnceResult",
    "Pair",
    "Put",
    "Registered",
    "Resolver",
    "Run",
    "Session",
    "Term",
    "TxnResult",
    "current",
]


class Client:
    """A cluster. `endpoints` are the members' addresses, as a list or separated by commas.

    What is not given comes from the environment variables of the command line: `TENURE_ENDPOINTS`,
    `TENURE_CACERT`, `TENURE_CERT`, `TENURE_KEY`, `TENURE_USER` and `TENURE_PASSWORD`.

    The client starts at the first endpoint. A key write that was sent to a member that hangs is not
    repeated, and raises `OutcomeUnknown` after `timeout`. Calls beyond 32 at a time are queued, except
    renewals and releases, and new requests wait while 16 cancelled ones are being ended. Each watch,
    observer and resolver uses one more connection. A dropped client closes once it holds nothing.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "",
        *,
        ca: str = "",
        cert: str = "",
        key: str = "",
        user: str = "",
        timeout: Duration = 10.0,
        ttl: Duration = 15.0,
        ordered_endpoints: bool = False,
    ) -> None:
        """Connections are made when they are first needed.

        `user` is `NAME:PASSWORD`. `timeout` is the time limit for a call, with all its attempts.
        `ttl` says how long others wait for what this process holds if it dies.
        With `ordered_endpoints`, the client leaves a member only if it fails, not for a faster one.
        """
        options = Options(endpoints, ca, cert, key, user, to_seconds(timeout), ordered_endpoints)
        self._scopes = Scopes(options, max(whole_seconds("ttl", ttl), 1))
        #: Keys and values.
        self.kv = Kv(self._scopes)

    async def __aenter__(self) -> Client:
        self._scopes.reopen()
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._scopes.note_error(error)
        if self._scopes.shutdown.begun.reason:
            await self.shutdown(math.inf)
        else:
            await self.close()

    async def shutdown(self, grace: Duration) -> None:
        """End this client for good, and give the work under its locks `grace` seconds to finish.

        Waiters, candidates and later requests get `Closed`, instances are drained, and leaders are
        cancelled. Work under a lock continues, and may take further locks in its task and in those that it
        starts. After the grace period it is cancelled, but keeps its grant until it ends. A job is then
        recorded as failed. A grant from `acquire` or `stand` counts as work of its task until it is released.

        Return when no other task works any more, or 5 s after the grace period; the rest continues in the
        background. `close` or another call can shorten the grace period. Leaving `async with` waits for it.
        """
        await self._scopes.shut_down(grace, [asyncio.current_task()])

    async def close(self) -> None:
        """End everything that this client holds, runs or waits for, and close its connections.

        Blocks that hold a grant are cancelled, and this call waits up to 5 s for them. Their grants are
        renewed until they end. An unreleased handle is left to expire. A running job is recorded as failed.
        A later call reopens the client, unless it was shut down.
        """
        await self._scopes.close(asyncio.current_task())

    @property
    def state(self) -> str:
        """`connected`, `suspended` or `lost`; empty before the first request."""
        return self._scopes.state.value

    def on_state(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with each new `state`.

        `suspended`: the cluster does not respond, but grants are valid until their deadline.
        `lost`: a session has ended, with all its grants. Later calls open a new one.
        """
        self._scopes.state.callbacks.append(callback)

    async def lease(self, ttl: Duration) -> Session:
        """Grant a lease and renew it until it is closed. Works with every etcd v3 server."""
        return await self._scopes.lease(max(whole_seconds("ttl", ttl), 1))

    def lock(
        self,
        names: Names,
        *,
        wait: Duration | None = None,
        shared: bool = False,
        permits: int = 0,
        of: int = 0,
        delay: Duration | None = None,
        labels: Mapping[str, str] | None = None,
        hold_at_most: Duration | None = None,
        ttl: Duration | None = None,
    ) -> Lock:
        """Describe a lock, or several of which all or none are acquired.

        Args:
            names: One name or several.
            wait: Seconds to wait; 0 fails at once, `None` waits for ever. If the cluster is unreachable, a
                request can take up to 4 s longer, and with 0 it takes the client's `timeout`.
            shared: Hold it together with other shared holders.
            permits: Take so many permits of a semaphore that has `of`.
            of: Number of permits of the semaphore. Without `permits`, one is taken.
            delay: If this holder is lost, others get the lock only after so many seconds.
            labels: For people who look at the lock.
            hold_at_most: Seconds after which the lock is lost even if the work hangs. The successor starts
                when the block ends, at the latest after 2 s plus the lock delay.
            ttl: Replaces the client's TTL for this lock.
        """
        return Lock(
            self._scopes,
            names,
            wait=None if wait is None else to_seconds(wait),
            shared=shared,
            permits=permits,
            of=of,
            delay=delay,
            labels=labels,
            hold_at_most=None if hold_at_most is None else to_seconds(hold_at_most),
            ttl=ttl,
        )

    def locked[Function: Callable[..., Awaitable[Any]]](
        self, name: str, **options: Unpack[LockOptions]
    ) -> Callable[[Function], Function]:
        """Run a function only while it holds a lock. `{...}` in the name stands for an argument."""

        def decorate(function: Function) -> Function:
            if inspect.isasyncgenfunction(function) or inspect.isgeneratorfunction(function):
                raise TypeError(f"cannot lock the generator {function!r}; acquire the lock around its loop")

            @functools.wraps(function)
            async def run(*args: Any, **kwargs: Any) -> Any:
                async with self.lock(name_for(name, function, args, kwargs), **options):
                    return await function(*args, **kwargs)

            return cast(Function, run)

        return decorate

    def election(self, name: str) -> Election:
        """Return an election."""
        return Election(self._scopes, name)

    def register(
        self,
        service: str,
        *,
        port: int = 0,
        host: str = "",
        id: str = "",
        endpoints: Mapping[str, tuple[str, int]] | None = None,
        labels: Mapping[str, str] | None = None,
        zone: str = "",
        version: str = "",
        weight: int | None = None,
        ttl: Duration = 0,
        takeover: bool = False,
    ) -> Registered:
        """Describe an instance of a service. `async with` registers it and deregisters it.

        Args:
            service: Name of the service.
            port: Where it listens.
            host: Name or address by which others reach it; by default, its address towards the cluster.
            id: Unique within the service; a random one if it is not given.
            endpoints: Further addresses, by purpose.
            labels: For those who select instances.
            zone: Where it runs.
            version: Version of the program.
            weight: Share of the traffic relative to others, usually 100.
            ttl: Seconds for which it counts as alive after a heartbeat; 0: what the service says.
            takeover: Replace an instance with the same ID that still counts as alive.
        """
        described = registration(
            service,
            id=id,
            host=host,
            port=port,
            endpoints=endpoints,
            labels=labels,
            zone=zone,
            version=version,
            weight=weight,
            ttl=ttl,
        )
        return Registered(self._scopes, described, takeover)

    async def resolve(self, service: str) -> Resolver:
        """Find the instances of a service, and keep them up to date. It may be called for each request."""
        return await Resolver(self._scopes, service).ready()


def current() -> Held:
    """Return the grant of the innermost `async with` block or `locked` function around the caller."""
    return innermost(Held)


def name_for(
    name: str, function: Callable[..., object], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> str:
    """Insert the arguments of a call into the name of its lock."""
    # Annotations may use names that only type checkers import.
    bound = inspect.signature(function, annotation_format=Format.FORWARDREF).bind(*args, **kwargs)
    bound.apply_defaults()
    return name.format(**bound.arguments)
