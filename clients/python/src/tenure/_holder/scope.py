"""What a client owns, separately for each event loop and process, and how all of it ends."""

import asyncio
import contextlib
import logging
import math
import os
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Coroutine
from typing import Any

from .. import _clock, _failures, _loop
from .._callbacks import log, on_loop
from .._connection.cluster import Cluster
from .._connection.first_attempt import FirstAttempt
from .._connection.options import Options
from .._connection.responses import Message
from .._connection.timeline import Pin, Timeline
from .._latch import Interrupted, Latch, ignore_error, schedule, unless, wait_any
from ..errors import Closed, Error, Lost
from .holder import HolderSession, close_grace
from .session import CLOSED, Session
from .shutdown import SHUT_DOWN, Shutdown

#: Seconds that the end of the program or of an event loop waits for the cluster.
EXIT_TIMEOUT = 2.0

#: All scopes that are not closed, including those inherited by a fork.
live: set[Scope] = set()
#: Watches and observers whose starting point is not fixed yet.
starting: dict[Latch, Cluster] = {}


class ConnectionState:
    """The state of a client's connection, and its callbacks."""

    def __init__(self) -> None:
        self.value = ""
        self.callbacks: list[Callable[[str], object]] = []

    def set(self, value: str) -> None:
        """Announce the state if it has changed. Only `connected` can follow `lost`."""
        if value == self.value or (self.value, value) == ("lost", "suspended"):
            return

        self.value = value
        log.log(logging.INFO if value == "connected" else logging.WARNING, "connection state: %s", value)
        for callback in self.callbacks:
            on_loop(callback, value)


class Scope:
    """The connections, sessions and registrations of one client on one event loop."""

    def __init__(self, options: Options, pin: Pin, state: ConnectionState, shutdown: Shutdown) -> None:
        self.cluster = Cluster(options, pin, self._on_contact)
        self.process = os.getpid()
        self.closed = Latch()
        #: The call that closed it has returned, so the application's next call gets a new scope.
        self.is_retired = False
        #: The note about the error with which the application ends, for the instances that closing removes.
        self.failure = ""
        #: Includes lost sessions under which code still runs.
        self.sessions: set[HolderSession] = set()
        #: The calls that deregister instances, each with the client that it keeps alive.
        self.cleanups: dict[Callable[[], Coroutine[Any, Any, None]], Scopes] = {}
        #: Running blocks may still use these, so they end last.
        self.leases: dict[Session, Scopes] = {}
        #: The watches of resolvers by their service, the longest unused first.
        self.views: dict[str, object] = {}
        self._followers: set[asyncio.Task[None]] = set()
        self._state = state
        self.shutdown = shutdown
        self._by_ttl: dict[int, HolderSession] = {}
        self._opening: dict[int, asyncio.Task[HolderSession]] = {}
        self._closing: asyncio.Task[None] | None = None
        self._is_loop_ending = False
        live.add(self)

        # `asyncio.run` closes suspended generators after all tasks have ended. There is no other hook.
        self.shutdown_hook = self._close_with_loop()
        with contextlib.suppress(StopIteration):
            self.shutdown_hook.asend(None).send(None)

    async def session(self, ttl: int, *stops: Latch, timeout: float) -> HolderSession:
        """Return the session for this TTL, opened if necessary. Raise `Interrupted` after `timeout`."""
        self._check(*stops)
        if session := self.usable_session(ttl):
            return session

        opening = self._opening.get(ttl)
        if opening is None or opening.done():
            opening = self._opening[ttl] = self.cluster.spawn(self._open(ttl))
            opening.add_done_callback(ignore_error)
        try:
            await unless(asyncio.wait([opening]), self.closed, *stops, timeout=timeout)
        except Interrupted:
            self._check(*stops)
            raise

        self._check(*stops)
        return opening.result()

    def usable_session(self, ttl: int) -> HolderSession | None:
        """Return the session for this TTL if it is open. Safe to call from any thread."""
        session = self._by_ttl.get(ttl)
        return session if session is not None and session.is_renewed and not session.is_closing else None

    @property
    def is_ending(self) -> bool:
        """Whether a closing or a shutdown has begun."""
        return bool(self.closed.reason or self.is_retired or self.shutdown.begun.reason)

    async def settle(self, give_up: float = math.inf) -> None:
        """Wait until this loop's watches of the cluster have started, so that they see the next call."""
        options = self.cluster.options
        for started, cluster in starting.copy().items():
            if cluster.loop is self.cluster.loop and cluster.options.addresses == options.addresses:
                await wait_any(started, self.closed, timeout=min(options.timeout, give_up - _clock.now()))
                self._check()

    def follow(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start the task of a watch, observer or resolver, which `close` cancels even if blocks still run."""
        task = self.cluster.spawn(work)
        self._followers.add(task)
        task.add_done_callback(self._followers.discard)
        return task

    def close(self, caller: object = None, *, hurry: bool = False) -> Awaitable[None]:
        """Start closing, which continues even if the result is cancelled or never awaited."""
        if self._closing is None or self._closing.cancelled() or (self._closing.done() and self in live):
            self.closed.set("the client was closed")
            self._closing = self.cluster.loop.create_task(self._close(caller, hurry))
        return asyncio.shield(self._closing)

    def note_error(self, error: BaseException | None) -> None:
        """Record the error with which the application ends, unless it was asked to stop before."""
        if not self.closed.reason and not self.shutdown.begun.reason:
            self.failure = _failures.describe(error)

    def close_soon(self) -> None:
        """Start closing from any thread."""
        if self.process == os.getpid() and not self.closed.reason:
            schedule(self.cluster.loop, self.close)

    def _check(self, *stops: Latch) -> None:
        if self.closed.reason:
            raise Closed
        for stop in stops:
            if stop.reason:
                raise Lost(stop.reason)

    async def _open(self, ttl: int) -> HolderSession:
        session = await HolderSession.open(self.cluster, ttl, self._on_session_change)
        self._by_ttl[ttl] = session
        self.sessions.add(session)
        return session

    async def _close(self, caller: object, hurry: bool) -> None:
        timeout = min(self.cluster.options.timeout, EXIT_TIMEOUT) if hurry else self.cluster.options.timeout
        grace = close_grace(timeout)
        sessions = list(self.sessions)

        async def after_work(end: Callable[[], Awaitable[None]]) -> None:
            await asyncio.gather(*(session.wait_for_blocks(caller, grace) for session in sessions))
            if hurry or not any(session.in_use for session in sessions):
                await end()

        # A shutdown has drained the instances, so they can stay while work runs.
        is_drained = bool(self.shutdown.begun.reason)
        steps = [session.close(caller, grace) for session in sessions]
        steps += [after_work(lease.close) for lease in self.leases]
        steps += [after_work(cleanup) if is_drained else cleanup() for cleanup in list(self.cleanups)]
        await asyncio.gather(*(best_effort(unless(step, timeout=timeout)) for step in steps))
        if not is_drained:
            self.cleanups.clear()

        self.sessions = {one for one in self.sessions if one.is_closing and not one.closed.reason}
        if self.sessions and not self._is_loop_ending:
            # Blocks still run, and need the connections.
            for task in self._followers:
                task.cancel()
            next(iter(self.sessions)).closed.on_set(lambda _: schedule(self.cluster.loop, self.close))
            return

        await self.cluster.close()
        self.cleanups.clear()
        self.leases.clear()
        live.discard(self)
        if not self._is_loop_ending:
            await self.shutdown_hook.aclose()

    async def _close_with_loop(self) -> AsyncGenerator[None]:
        try:
            yield
        finally:
            if self in live:
                self._is_loop_ending = True
                # Code may still rely on grants, leases and registrations, so those are left to expire.
                self.sessions = {session for session in self.sessions if session.is_idle}
                if not self.closed.reason:
                    self.cleanups.clear()
                    self.leases.clear()
                await self.close(hurry=True)

    def _on_contact(self, responded: bool) -> None:
        if not self._by_ttl and not self.closed.reason:
            self._state.set("connected" if responded else "suspended")

    def _on_session_change(self) -> None:
        if self.closed.reason:
            return

        for ttl, session in list(self._by_ttl.items()):
            if session.loss.reason:
                del self._by_ttl[ttl]
                if session.loss.reason != CLOSED:
                    self._state.set("lost")
        self.sessions = {one for one in self.sessions if one.acquisitions or not one.loss.reason}

        if self._by_ttl:
            is_suspended = any(session.is_suspended for session in self._by_ttl.values())
            self._state.set("suspended" if is_suspended else "connected")


class Scopes:
    """The scopes of one client.

    Every handle and everything that is held refers to this object, but an idle scope does not. So it
    is garbage exactly when the client was dropped and holds nothing, which closes its scopes.
    """

    def __init__(self, options: Options, ttl: int) -> None:
        self.options = options
        self.ttl = ttl
        self.pin = Pin()
        self.state = ConnectionState()
        #: How often the application has closed the client.
        self.closings = 0
        self._by_loop: dict[asyncio.AbstractEventLoop, Scope] = {}
        self.shutdown = Shutdown(self._by_loop)
        weakref.finalize(self, _close_all, self._by_loop).atexit = False

    def current(self) -> Scope:
        """Return the scope of the running event loop, which may be closed."""
        loop = asyncio.get_running_loop()
        if loop not in self._by_loop:
            self._forget(lambda scope: scope.cluster.loop.is_closed())
            self._by_loop[loop] = Scope(self.options, self.pin, self.state, self.shutdown)
        return self._by_loop[loop]

    def open(self) -> Scope:
        """Return the scope for something that the application starts. Raise `Closed` during `close`."""
        scope = self._for_new_call()
        if scope.closed.reason or self.shutdown.grace_over.reason:
            raise Closed
        return scope

    def ready(self, blocks: bool) -> Scope | None:
        """Return the caller's scope if a first attempt can start at once. `blocks`: it runs on no loop."""
        loop = (_loop.shared() if _loop.can_run() else None) if blocks else asyncio.get_running_loop()
        scope = None if loop is None else self._by_loop.get(loop)
        return None if scope is None or scope.is_ending or starting else scope

    def reopen(self) -> None:
        """Make the client usable at once, even if it is still closing. A shutdown is final."""
        if not self.shutdown.begun.reason:
            self._forget(lambda scope: bool(scope.closed.reason))

    def note_error(self, error: BaseException | None) -> None:
        """Record the error that is about to close the client, from any thread."""
        for scope in self._by_loop.copy().values():
            scope.note_error(error)

    async def close(self, caller: object) -> None:
        """Close all scopes, and wait for that of the running event loop."""
        if self.shutdown.begun.reason:
            return await self.shut_down(0, [caller])

        self.closings += 1
        closing = self.current().close(caller)
        scopes = self._by_loop.copy().values()
        for scope in scopes:
            scope.close_soon()

        try:
            await closing
        finally:
            for scope in scopes:
                scope.is_retired = True

    async def shut_down(self, grace: _clock.Duration, callers: Container[object]) -> None:
        """Close all scopes for good after a grace period. `callers` cannot work while this call waits."""
        self.shutdown.begin(grace)
        await self.shutdown.complete(self.current(), callers)

    def close_soon(self) -> None:
        """Start closing all scopes, from any thread."""
        if self.shutdown.begun.reason:
            self.shutdown.end_grace()

        self.closings += 1
        _close_all(self._by_loop)

    async def call(
        self, path: str, request: Message, *, repeat: bool = True, timeline: Timeline | None = None
    ) -> Message:
        """Send a request of the application."""
        scope = self._for_new_call()
        await scope.settle()
        return await scope.cluster.call(path, request, repeat=repeat, timeline=timeline)

    async def call_blocking(
        self, path: str, request: Message, *, repeat: bool = True, timeline: Timeline | None = None
    ) -> Message:
        """Send a request like `call`, but block the calling thread instead of suspending."""
        scope = self.ready(blocks=True)
        if scope is None or self.state.value != "connected":
            return _loop.run(self.call(path, request, repeat=repeat, timeline=timeline))

        first = FirstAttempt(scope.cluster, timeline or self.pin.timeline, path, waits=False, blocks=True)
        try:
            if (response := await first.send(request, None, [])) is not None:
                return response
            return _loop.run(scope.cluster.call(path, request, repeat=repeat, timeline=timeline, first=first))
        except BaseException:
            schedule(scope.cluster.loop, first.close)
            raise

    async def lease(self, ttl: int) -> Session:
        """Grant a lease that ends with the client."""
        self.shutdown.check()
        scope = self.open()
        lease = await Session.grant(scope.cluster, ttl)
        if scope.closed.reason or self.shutdown.begun.reason:
            await best_effort(lease.close())
            raise Closed

        scope.leases[lease] = self
        lease.loss.on_set(lambda _: scope.leases.pop(lease, None))
        return lease

    def _for_new_call(self) -> Scope:
        """Return the current scope. This reopens a closed client, so background work must not use it."""
        if self.shutdown.grace_over.reason and not self.shutdown.work():
            raise Closed(SHUT_DOWN)

        scope = self.current()
        if scope.is_retired and not self.shutdown.begun.reason:
            scope = Scope(self.options, self.pin, self.state, self.shutdown)
            self._by_loop[scope.cluster.loop] = scope
        return scope

    def _forget(self, is_obsolete: Callable[[Scope], bool]) -> None:
        for loop, scope in self._by_loop.copy().items():
            if is_obsolete(scope):
                self._by_loop.pop(loop, None)
                if loop.is_closed():
                    live.discard(scope)


def _close_all(scopes: dict[asyncio.AbstractEventLoop, Scope]) -> None:
    for scope in scopes.copy().values():
        scope.close_soon()
        scope.is_retired = True


async def best_effort(cleanup: Awaitable[object]) -> None:
    """Await the removal of something that expires anyway, and only log a failure."""
    try:
        await cleanup
    except (Error, Interrupted) as error:
        log.warning("cleanup failed, the rest expires with its TTL: %s", str(error) or "timed out")
