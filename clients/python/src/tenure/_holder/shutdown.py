"""The grace period at an application's end, after which its client is closed for good.

"Shutting down" in docs/internals/holder-protocol.md specifies this module.
"""

import asyncio
import contextlib
import math
import os
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from .. import _clock
from .._latch import Latch, wait_any
from ..errors import Closed
from .holder import close_grace

if TYPE_CHECKING:
    from .acquisition import Acquisition
    from .scope import Scope

SHUT_DOWN = "the client was shut down"


class Shutdown:
    """The shutdown of one client, on all its event loops."""

    def __init__(self, scopes: Mapping[asyncio.AbstractEventLoop, Scope]) -> None:
        self._scopes = scopes
        #: Only running work may start anything.
        self.begun = Latch()
        #: The grace period has passed, or no work runs any more.
        self.grace_over = Latch()
        #: The time at which the grace period ends, or has ended.
        self.stop_at = math.inf
        #: The pending requests for locks: their refusals, each with its caller and the grants around that.
        self._requests: dict[Latch, tuple[object, Iterable[Acquisition]]] = {}

    def begin(self, grace: _clock.Duration) -> None:
        """Refuse new work, from any thread. `complete` or `end_grace` must follow."""
        seconds = _clock.to_seconds(grace)
        if not seconds >= 0:
            raise ValueError(f"grace must be at least 0 seconds, got {seconds!r}")

        self.stop_at = min(self.stop_at, _clock.now() + seconds)
        self.begun.set(SHUT_DOWN)
        self._refuse_unless_working(self._requests.copy())

    def check(self) -> None:
        """Raise `Closed` once the shutdown has begun."""
        if self.begun.reason:
            raise Closed(SHUT_DOWN)

    def work(self) -> list[Acquisition]:
        """Return the grants under which code may run. Safe to call from any thread."""
        return [one for one in self._acquisitions() if one.is_in_use]

    @contextlib.contextmanager
    def refusal_for(self, caller: object, around: Iterable[Acquisition]) -> Iterator[Latch]:
        """Provide the latch that ends a request for a lock by a thread or task inside the blocks `around`."""
        refusal = Latch()
        try:
            self._requests[refusal] = (caller, around)
            if self.begun.reason:
                self._refuse_unless_working({refusal: (caller, around)})
            yield refusal
        finally:
            self._requests.pop(refusal, None)

    def _refuse_unless_working(self, requests: Mapping[Latch, tuple[object, Iterable[Acquisition]]]) -> None:
        work = {one for one in self._acquisitions() if one.gets_grace and not one.stop_request.reason}
        workers = {one.acquirer for one in work}
        for refusal, (caller, around) in requests.items():
            if self.grace_over.reason or (caller not in workers and work.isdisjoint(around)):
                refusal.set(SHUT_DOWN)

    async def complete(self, scope: Scope, callers: Container[object]) -> None:
        """Run the grace period, wait for the work, and close `scope` if none is left.

        Must run on the loop of `scope`. The work of `callers` is not awaited, because this call blocks it.
        """
        for grant in self.work():
            if not grant.gets_grace:
                grant.ask_to_stop()

        if _clock.now() >= self.stop_at or not self.work():
            self.end_grace()
        else:
            # The grace period outlasts this call, and ends at the latest with the event loop.
            waiting = scope.cluster.spawn(self._wait_for_work(until=[self.grace_over]))
            waiting.add_done_callback(lambda _: self.end_grace())

        await self._wait_for_work(ignored=callers, overrun=close_grace(scope.cluster.options.timeout))
        if not self.work():
            self.end_grace()
            await scope.close()

    async def wait_for_threads(self, threads: Container[object]) -> None:
        """Wait until these threads have no work, or the grace period ends."""
        others = {one.acquirer for one in self.work() if one.acquirer not in threads}
        await self._wait_for_work(ignored=others)

    def end_grace(self) -> None:
        """Ask all work to stop, and start closing. Safe to call from any thread."""
        self.stop_at = min(self.stop_at, _clock.now())
        self.grace_over.set(SHUT_DOWN)
        for refusal in self._requests.copy():
            refusal.set(SHUT_DOWN)

        for grant in self.work():
            grant.ask_to_stop()
        for scope in list(self._scopes.values()):
            scope.close_soon()

    async def _wait_for_work(
        self, *, ignored: Container[object] = (), overrun: float = 0, until: Sequence[Latch] = ()
    ) -> None:
        """Wait until only the `ignored` threads and tasks have work.

        Give up `overrun` seconds after `stop_at`, or when a latch in `until` is set.
        """
        lost_at = math.inf
        while work := [grant for grant in self.work() if grant.acquirer not in ignored]:
            # Lost grants get no grace.
            if all(grant.may_have_successor for grant in work):
                lost_at = min(lost_at, _clock.now())
            left = min(self.stop_at, lost_at) + overrun - _clock.now()
            if left <= 0 or any(latch.reason for latch in until):
                return
            await wait_any(work[0].stopped, *until, timeout=min(left, _clock.TICK))

    def _acquisitions(self) -> list[Acquisition]:
        scopes = [scope for scope in list(self._scopes.values()) if scope.process == os.getpid()]
        sessions = [session for scope in scopes for session in scope.sessions.copy()]
        return [acquisition for session in sessions for acquisition in session.acquisitions.copy()]
