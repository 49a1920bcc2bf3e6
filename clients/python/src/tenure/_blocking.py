"""The client for programs without asyncio. Renewals run in a thread of this package."""

import asyncio
import atexit
import contextlib
import functools
import inspect
import math
import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Unpack, cast

from . import _loop, _threads, aio
from ._blocking_grants import Election, Lock, call_to_completion
from ._blocking_kv import Kv
from ._callbacks import threaded
from ._clock import Duration, to_seconds
from ._holder import scope as _scope
from ._holder.scope import best_effort
from ._latch import running_loop
from ._loop import call, run
from ._recipes.check import Check, Health
from ._recipes.lock import Names
from ._recipes.options import InstanceOptions, LockOptions
from .aio import Instance
from .errors import Error


class Client:
    """A cluster. `endpoints` are the members' addresses, as a list or separated by commas.

    What is not given comes from the environment variables of the command line: `TENURE_ENDPOINTS`,
    `TENURE_CACERT`, `TENURE_CERT`, `TENURE_KEY`, `TENURE_USER` and `TENURE_PASSWORD`.

    The client starts at the first endpoint. A key write that was sent to a member that hangs is not
    repeated, and raises `OutcomeUnknown` after `timeout`. Calls beyond 32 at a time are queued, except
    renewals and releases, and new requests wait while 16 cancelled ones are being ended. Each watch,
    observer and resolver uses one more connection. A dropped client closes once it holds nothing.

    May be used by several threads. After a fork, the child has connections and a session of its own,
    and holds nothing. A normal exit of the process releases all grants under which no block runs.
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
        self._client = aio.Client(
            endpoints,
            ca=ca,
            cert=cert,
            key=key,
            user=user,
            timeout=timeout,
            ttl=ttl,
            ordered_endpoints=ordered_endpoints,
        )
        #: Keys and values.
        self.kv = Kv(self._client.kv)

    def __enter__(self) -> Client:
        self._client._scopes.reopen()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._client._scopes.note_error(error)
        if self._client._scopes.shutdown.begun.reason:
            self.shutdown(math.inf)
        else:
            self.close()

    def shutdown(self, grace: Duration) -> None:
        """End this client for good, and give the work under its locks `grace` seconds to finish.

        Waiters, candidates and later requests get `Closed`, instances are drained, and leaders are asked to
        stop through `check` and `lost`. Work under a lock continues, and may take further locks in its thread
        or context. After the grace period it is asked to stop, but keeps its grant until it ends. A job is
        then recorded as failed. A grant from `acquire` or `stand` counts as work of its thread until it is
        released.

        Return when no work runs any more, or 5 s after the grace period; the rest continues in the
        background. `close` or another call can shorten the grace period. Leaving `with` waits for it.

        Safe in a signal handler. If the calling thread has work itself, return at once to let that continue.
        """
        scopes = self._client._scopes
        scopes.shutdown.begin(grace)
        if not _can_wait():
            return scopes.close_soon()

        seconds = to_seconds(grace)
        callers = _blocked_callers()
        has_own_work = any(grant.acquirer in callers for grant in scopes.shutdown.work())

        if _threads.is_in_hub():
            # A signal handler under gevent cannot wait.
            limit = 0.0
        elif has_own_work and 0 < seconds < math.inf:
            # Waiting would use up the grace period of the caller's own work.
            limit = 0.0
        else:
            # A signal may have interrupted code that holds a mutex which the loop needs, such as a log's.
            limit = seconds + scopes.options.timeout

        with contextlib.suppress(TimeoutError):
            run(scopes.shut_down(grace, callers), timeout=limit)

    def close(self) -> None:
        """End everything that this client holds, runs or waits for, and close its connections.

        `with` blocks are asked to stop through `check` and `lost`, and this call waits up to 5 s for those
        of other threads. Their grants are renewed until they end. An unreleased handle is left to expire.
        A running job is recorded as failed. A later call reopens the client, unless it was shut down.
        """
        if _can_wait():
            run(self._client._scopes.close(threading.current_thread()))
        else:
            self._client._scopes.close_soon()

    @property
    def state(self) -> str:
        """`connected`, `suspended` or `lost`; empty before the first request."""
        return self._client.state

    def on_state(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with each new `state`, in order and in another thread.

        `suspended`: the cluster does not respond, but grants are valid until their deadline.
        `lost`: a session has ended, with all its grants. Later calls open a new one.
        """
        self._client.on_state(threaded(callback))

    def lease(self, ttl: Duration) -> Lease:
        """Grant a lease and renew it until it is closed. Works with every etcd v3 server."""
        return Lease(run(self._client.lease(ttl), aio.Session.stop_renewing))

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
        """Describe a lock, or several of which all or none are acquired. `with` acquires it.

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
            self._client.lock(
                names,
                wait=wait,
                shared=shared,
                permits=permits,
                of=of,
                delay=delay,
                labels=labels,
                hold_at_most=hold_at_most,
                ttl=ttl,
            )
        )

    def locked[Function: Callable[..., Any]](
        self, name: str, **options: Unpack[LockOptions]
    ) -> Callable[[Function], Function]:
        """Run a function only while it holds a lock. `{...}` in the name stands for an argument."""

        def decorate(function: Function) -> Function:
            if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
                return cast(Function, self._client.locked(name, **options)(cast(Any, function)))

            def locked(*args: Any, **kwargs: Any) -> Any:
                with self.lock(aio.name_for(name, function, args, kwargs), **options):
                    return call_to_completion(function, *args, **kwargs)

            def generator(*args: Any, **kwargs: Any) -> Any:
                with self.lock(aio.name_for(name, function, args, kwargs), **options):
                    return (yield from cast(Any, function)(*args, **kwargs))

            wrapper = generator if inspect.isgeneratorfunction(function) else locked
            return cast(Function, functools.wraps(function)(wrapper))

        return decorate

    def election(self, name: str) -> Election:
        """Return an election."""
        return Election(self._client.election(name))

    def register(self, service: str, **described: Unpack[InstanceOptions]) -> Registered:
        """Describe an instance of a service. `with` registers it and deregisters it.

        The other arguments are those of `tenure.aio.Client.register`.
        """
        return Registered(self._client.register(service, **described))

    def resolve(self, service: str) -> Resolver:
        """Find the instances of a service, and keep them up to date. It may be called for each request."""
        return Resolver(run(self._client.resolve(service)))


def _blocked_callers() -> set[object]:
    """Return what cannot continue during a blocking call: this thread, and the tasks of its event loop."""
    callers: set[object] = {threading.current_thread()}
    if loop := running_loop():
        callers |= asyncio.all_tasks(loop)
    return callers


def _can_wait() -> bool:
    # A finalizer may be unable to wait, and the loop's thread is not worth starting during exit.
    return _loop.can_run() and (_loop.is_started() or threading.main_thread().is_alive())


@atexit.register
def _close_at_exit() -> None:
    """Release what the clients of this process hold, so that nobody has to wait for it to expire."""
    running = set(threading.enumerate()) - {threading.current_thread()}
    # An interactive interpreter also keeps errors that it has survived.
    uncaught = None if hasattr(sys, "ps1") else getattr(sys, "last_exc", None)

    async def close_all() -> None:
        # Daemon threads keep the rest of a grace period.
        for scope in _scope.live.copy():
            if scope.cluster.loop is asyncio.get_running_loop() and scope.shutdown.begun.reason:
                await scope.shutdown.wait_for_threads(running)

        _loop.exiting.set("exiting")
        scopes = [scope for scope in _scope.live.copy() if scope.cluster.loop is asyncio.get_running_loop()]
        for scope in scopes:
            scope.note_error(uncaught)
        for session in [session for scope in scopes for session in scope.sessions]:
            for acquisition in session.acquisitions.copy():
                # Only daemon threads can still run code under a grant.
                if acquisition.acquirer not in running:
                    acquisition.acquirer = None
                    acquisition.runner = None
        closing = [asyncio.ensure_future(scope.close(hurry=True)) for scope in scopes]
        if closing:
            await asyncio.wait(closing, timeout=_scope.EXIT_TIMEOUT)

        # Later exit handlers may still use their clients.
        for scope in scopes:
            scope.is_retired = True

    if _loop.is_started():
        run(close_all())


class Lease:
    """A lease that is renewed until it is closed."""

    def __init__(self, session: aio.Session) -> None:
        self._session = session
        #: For `kv.put(..., lease=lease.id)`.
        self.id = session.id

    def check(self) -> None:
        """Raise `Lost` if the lease has ended. Sends no request."""
        self._session.check()

    def close(self) -> None:
        """End the lease, and delete its keys."""
        run(self._session.close())

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, *_error: object) -> None:
        run(best_effort(self._session.close()))


class Registered:
    """A registered instance. Others can find it until it is deregistered or this process ends."""

    def __init__(self, registered: aio.Registered) -> None:
        self._registered = registered

    def health(self, health: Health, note: str = "") -> None:
        """Set the health: `starting`, `passing`, `warning` or `critical`. It is sent at once."""
        call(lambda: self._registered.health(health, note))

    def check(
        self,
        function: Callable[[], Any],
        *,
        every: Duration = 5.0,
        timeout: Duration = 2.0,
        failures: int = 3,
    ) -> Registered:
        """Call `function` every so often in a thread, and report the instance's health accordingly.

        The check passes if the function returns. It fails if the function raises an exception, returns
        `False` or takes longer than `timeout` seconds. After so many `failures` in a row, the instance is
        sent no more work. If it is not registered yet, it is sent none until a check has passed.
        """
        check = Check(function, every, timeout, failures)
        call(lambda: self._registered._use(check))
        return self

    def drain(self, deadline: Duration = 300.0, reason: str = "") -> None:
        """Stop new traffic to the instance. Its remaining work may be cut off after `deadline` seconds.

        Raise `Refused` if fewer instances than the service's policy requires would remain.
        """
        run(self._registered.drain(deadline, reason))

    def undrain(self) -> None:
        """Let the instance receive traffic again. Raise `Closed` during a shutdown."""
        run(self._registered.undrain())

    def on_replaced(self, callback: Callable[[], object]) -> None:
        """Call `callback` when the registration has ended with an `error`, as after a takeover of its ID."""
        self._registered.on_replaced(threaded(callback))

    def register(self) -> Registered:
        """Register the instance. In an outage that outlasts the timeout, continue in the background."""
        run(self._registered.register(), aio.Registered._stop_tasks)
        return self

    def deregister(self) -> None:
        """Remove the instance at once."""
        run(self._registered.deregister())

    def leave(self) -> None:
        """Remove the instance, and wait until callers have noticed. Close its port afterwards.

        The cluster says how long that takes. In an outage, log a warning instead.
        """
        run(self._registered.leave())

    @property
    def error(self) -> Error | None:
        """Why the registration has ended, unless this process has ended it."""
        return self._registered.error

    def __enter__(self) -> Registered:
        return self.register()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        run(self._registered.__aexit__(kind, error, trace))


class Resolver:
    """The routable instances of a service, kept up to date."""

    def __init__(self, resolver: aio.Resolver) -> None:
        self._resolver = resolver

    def _current(self) -> aio.Resolver:
        if self._resolver._scope.process != os.getpid():
            run(self._resolver._resume_after_fork())
        return self._resolver

    @property
    def all(self) -> list[Instance]:
        """The instances that receive traffic, ordered by ID. Weight 0 counts only if all have it."""
        return self._current().all

    @property
    def age(self) -> float:
        """Seconds since the registry was last heard. It sends a sign of life every ten seconds."""
        return self._current().age

    def pick(self) -> Instance | None:
        """Return a random instance by weight, or `None` if there is none."""
        return self._current().pick()

    def close(self) -> None:
        """Give the resolver up. That ends nothing that another resolver needs."""
        self._resolver.close()
