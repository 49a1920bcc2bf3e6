"""The session of locks and terms: assigns acquisition ids and applies the server's reports.

docs/internals/holder-protocol.md specifies what this module and `acquisition` implement.
"""

import asyncio
import contextlib
import copy
import functools
import itertools
import os
import secrets
import socket
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from .. import _clock, _loop
from .._callbacks import log
from .._connection.cluster import Cluster
from .._connection.responses import Fault, Message
from .._connection.slots import Slots
from .._latch import Interrupted, Latch, ignore_error, schedule, unless, wait_any
from .._warnings import warn
from ..errors import Error, Lost, Refused, Unavailable
from .deadline import Deadline
from .session import CLOSED, Session

if TYPE_CHECKING:
    from .acquisition import Acquisition

_FAILED_PRECONDITION = 9
_SEQUENCE_BITS = 40
_LABELS_MAX = 32
_LABEL_BYTES_MAX = 256
#: Keeps one call within the time of an attempt.
_ENDS_PER_CALL = 100
#: Number of abandoned acquisitions at which new ones wait.
ABANDONED_MAX = 16
#: The stream of reports has a heartbeat every 5 s.
_SILENCE_MAX = 8.0
#: Seconds that closing waits for running `with` blocks.
CLOSE_GRACE = 5.0
#: Seconds by which a timer must be late for its event loop to count as blocked.
_BLOCKED_MIN = 0.1
#: Longest time in seconds for which a renewal holds up such a loop.
_DIRECT_RENEWAL_MAX = 2.0


class HolderSession(Session):
    """A session with its acquisitions."""

    def __init__(self, cluster: Cluster, opened: Message, sent: float, on_change: Callable[[], None]) -> None:
        deadline = Deadline.confirmed(float(opened["session"]["ttl"]), sent, _clock.now())
        super().__init__(cluster, int(opened["session"]["id"]), deadline)
        self._on_change = on_change
        #: The last attempt to renew failed.
        self.is_suspended = False
        self.is_closing = False
        #: Set when closing is complete, which running blocks postpone.
        self.closed = Latch()
        #: All acquisitions whose end the server has not confirmed. The threads of blocking callers change
        #: this set and those below, so iterate over a copy.
        self.acquisitions: set[Acquisition] = set()
        #: Those that are being ended, and those of them that were not released in the regular way.
        self.ending: set[Acquisition] = set()
        self.abandoned: set[Acquisition] = set()
        self._has_room = Latch()
        #: The live candidacies, by election and candidate ID.
        self.candidacies: dict[tuple[str, str], Acquisition] = {}
        #: The acquisitions whose calls wait at the server for a lock.
        self.waiting: set[Acquisition] = set()
        #: The turns at joining the queues of locks, by subject, while the session is crowded.
        self.lines: dict[str, Slots] = {}

        #: The newest report: its revision, and its entries by acquisition id.
        self.report_revision = 0
        self.report: dict[int, Message] = {}
        self.greatest_token = 0

        self._watched_at = _clock.now()
        #: The last deadline that `_renew_directly` has tried to extend.
        self._tried_directly: Deadline | None = None
        self._slots = itertools.count()
        #: The finished ids, each with its spare owner ID.
        self._finished: list[tuple[int, str]] = []
        self._to_end: set[int] = set()
        self._ending: asyncio.Task[None] | None = None
        self._sweeping: asyncio.Task[None] | None = None
        self._tasks.append(cluster.spawn(self._follow()))
        self._tasks[0].add_done_callback(self._resume_renewals)
        self.loss.on_set(self._lose_acquisitions)

    @staticmethod
    async def open(cluster: Cluster, ttl: int, on_change: Callable[[], None]) -> HolderSession:
        """Open a session. `on_change` is called after each attempt to renew it, and at its end."""
        request = {"ttl": ttl, "labels": with_identity({}), "client_key": secrets.token_hex(16)}
        sent: list[float] = []
        opened = await cluster.call("/v1/sessions/open", request, sent=sent)
        if not opened.get("tracks_acquisitions"):
            text = "the cluster does not track acquisitions; upgrade all its members"
            raise Refused(text, _FAILED_PRECONDITION, "UNTRACKED")

        timeline = cluster.pin.timeline
        timeline.ttl = max(timeline.ttl, float(opened["session"]["ttl"]))
        # A repeated request renews the session, so the last attempt counts.
        return HolderSession(cluster, opened, sent[-1], on_change)

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed. Its grants must then expire, so that lock delays apply."""
        return _clock.now() >= self.deadline.stop_at

    @property
    def is_idle(self) -> bool:
        """Whether the application has finished with all acquisitions."""
        return all(acquisition.stopped.reason for acquisition in self.acquisitions.copy())

    @property
    def in_use(self) -> list[Acquisition]:
        """The grants that closing must keep."""
        return [acquisition for acquisition in self.acquisitions.copy() if acquisition.is_in_use]

    async def admit(self, give_up: float, cutoff: float, *stops: Latch) -> None:
        """Wait while many abandoned acquisitions are being ended, as each may block a lock until then."""
        give_up = min(max(give_up, _clock.now() + self.cluster.options.timeout), cutoff)
        while len(self.abandoned) >= ABANDONED_MAX and not any(end.reason for end in (self.loss, *stops)):
            if self._has_room.reason:
                self._has_room = Latch()
            if not await wait_any(self._has_room, self.loss, *stops, timeout=give_up - _clock.now()):
                raise Unavailable("the cluster has not yet ended the cancelled requests of this client")

    def add(self, acquisition: Acquisition) -> None:
        """Register a new acquisition and assign its id, from any thread."""
        try:
            finished, acquisition.spare_owner = self._finished.pop()
        except IndexError:
            finished = next(self._slots) << _SEQUENCE_BITS
        acquisition.id = finished + 1

        self.acquisitions.add(acquisition)
        if self.loss.reason or self.is_closing:
            acquisition.loss.set(self.loss.reason or CLOSED)

    def remove(self, acquisition: Acquisition) -> None:
        """Forget an acquisition, from any thread. If a report still lists it, it is ended again."""
        self.ending.discard(acquisition)
        self.waiting.discard(acquisition)
        if acquisition in self.abandoned:
            self.abandoned.discard(acquisition)
            if len(self.abandoned) < ABANDONED_MAX:
                self._has_room.set("there is room")

        # Of two callers, only one may pass on the id.
        try:
            self.acquisitions.remove(acquisition)
        except KeyError:
            return
        self._finished.append((acquisition.id, acquisition.spare_owner))
        if self.loss.reason and not self.acquisitions:
            schedule(self.cluster.loop, self._on_change)

    async def end_acquisitions(self, cluster: Cluster, ids: list[int]) -> None:
        """End acquisitions, whatever their state.

        Concurrent callers share one call, as the server reads the whole session for each.
        """
        self._to_end.update(ids)
        while not self._to_end.isdisjoint(ids):
            if self._ending is None or self._ending.done():
                self._ending = cluster.spawn(self._end_batch(cluster))
                self._ending.add_done_callback(ignore_error)
            await asyncio.wait([batch := self._ending])
            batch.result()

    async def _end_batch(self, cluster: Cluster) -> None:
        ids = list(self._to_end)[:_ENDS_PER_CALL]
        request = {"session": self.id, "acquisition_ids": ids}
        try:
            await cluster.call("/v1/sessions/end-acquisitions", request, timeline=self.timeline)
        finally:
            # After a failure, the callers decide whether to retry.
            self._to_end.difference_update(ids)

    async def close(self, caller: object = None, grace: float = CLOSE_GRACE) -> None:
        """Ask all blocks to stop, wait up to `grace` seconds for them, and end the session.

        If a block still runs then, such as one of the thread or task `caller`, the session is renewed
        and ends with the last one. If a handle is not released, the session is left to expire.
        """
        self.is_closing = True
        for acquisition in list(self.acquisitions):
            acquisition.ask_to_stop()
        await self.wait_for_blocks(caller, grace)

        if in_use := self.in_use:
            log.warning("session %x stays open: code still runs under its grants", self.id)
            block = in_use[0] if in_use[0].is_running else next(iter(in_use[0].around), in_use[0])
            block.ended.on_set(lambda _: schedule(self.cluster.loop, self._resume_closing))
            return await self._end_idle()

        self.loss.set(CLOSED)
        handles = [one for one in self.acquisitions.copy() if one.is_unreleased]
        if handles and not self.is_overdue:
            subjects = ", ".join(sorted(handle.subject for handle in handles))
            warn(f"the client was closed before the release of {subjects}, which is left to expire")
            try:
                return await self._end_idle()
            finally:
                self.closed.set(CLOSED)

        for acquisition in list(self.acquisitions):
            acquisition.discard()
        try:
            if not self.is_overdue and not self.timeline.ended.reason:
                await self.cluster.call("/v1/sessions/close", {"session": self.id})
        finally:
            self.closed.set(CLOSED)

    async def _end_idle(self) -> None:
        # Blocks may end meanwhile.
        while idle := [one for one in self.acquisitions.copy() if not (one.is_in_use or one.is_unreleased)]:
            for acquisition in idle:
                acquisition.end()
            await idle[0].ended.wait()

    async def wait_for_blocks(self, caller: object, grace: float) -> None:
        """Give all blocks but those of `caller` `grace` seconds to end."""
        give_up = _clock.now() + grace
        for acquisition in self.in_use:
            if acquisition.is_running and acquisition.runner is not caller:
                await wait_any(acquisition.stopped, timeout=give_up - _clock.now())

    def stop_renewing(self) -> None:
        """Let the session end after its TTL."""
        self._tasks[0].remove_done_callback(self._resume_renewals)
        super().stop_renewing()

    def _resume_closing(self) -> None:
        if not self.cluster.is_closed:
            self.cluster.spawn(self.close(grace=0)).add_done_callback(ignore_error)

    def _resume_renewals(self, _task: object) -> None:
        """Keep renewing while blocks clean up after all tasks were cancelled, as `asyncio.run` does."""

        async def renew() -> None:
            while self.remaining and (blocks := [one for one in self.in_use if one.is_running]):
                with contextlib.suppress(Interrupted):
                    await unless(self._renew(), blocks[0].stopped, self.loss)

        if self.in_use and self.remaining and not self.cluster.is_closed:
            self.cluster.spawn(renew())

    def _lose_acquisitions(self, reason: str) -> None:
        for acquisition in self.acquisitions.copy():
            acquisition.loss.set(reason)

    def _on_lost(self) -> None:
        super()._on_lost()
        self._on_change()

    def _on_renewal(self, error: Exception | None) -> None:
        super()._on_renewal(error)
        self.is_suspended = error is not None
        self._on_change()

    def _watch_deadline(self) -> None:
        step = _clock.now() - self._watched_at
        is_blocked = step > _clock.TICK + _BLOCKED_MIN and _loop.can_run()
        is_urgent = _clock.now() + step > self.deadline.sent + self.deadline.ttl / 2
        if is_blocked and is_urgent and self.is_renewed and self._tried_directly is not self.deadline:
            self._tried_directly = self.deadline
            self._renew_directly(min(step, self.remaining / 2, _DIRECT_RENEWAL_MAX))

        # A waiter may have no open attempt that could become overdue.
        if any(not acquisition.token for acquisition in self.acquisitions.copy()):
            self.cluster.silence.check_if_idle()

        self._watched_at = _clock.now()
        super()._watch_deadline()

    def _renew_directly(self, timeout: float) -> None:
        """Renew within one iteration of an event loop that the application blocks in long steps.

        A regular renewal takes up to ten. This one waits for the thread of the blocking client instead.
        """
        known, request = self._beat_request()
        options = copy.copy(self.cluster.options)
        options.timeout = timeout
        options.addresses = sorted(options.addresses, key=lambda address: address != self.cluster.address)

        async def send() -> Message:
            cluster = Cluster(options, self.cluster.pin, lambda _: None)
            try:
                return await cluster.call("/v1/sessions/beat", request, timeline=self.timeline)
            finally:
                await cluster.close()

        sent = _clock.now()
        try:
            ttl = self._accept_beat(known, _loop.run(send()))
            if self.remaining:
                self.deadline = self.deadline.renewed(ttl, sent, _clock.now())
        except Lost as error:
            self.loss.set(str(error))
        except (Error, Fault, RuntimeError) as error:
            # The regular renewal continues. `RuntimeError` means that no thread can be started.
            log.info("cannot renew session %x from a blocked event loop: %s", self.id, error)

    def _beat_request(self) -> tuple[int, Message]:
        # Threads that race may have stored the smaller of two tokens.
        tokens = [acquisition.token for acquisition in self.acquisitions.copy()]
        known = max(self.report_revision, self.greatest_token, *tokens)
        return known, {"sessions": [self.id], "report": True, "known_revision": max(known, 1)}

    async def _beat(self) -> float:
        known, request = self._beat_request()
        response = await self.cluster.once("/v1/sessions/beat", request, self.deadline.attempt(_clock.now()))
        return self._accept_beat(known, response)

    def _accept_beat(self, known: int, response: Message) -> float:
        """Apply a renewal's report, which must not be older than the revision `known`, and return the TTL."""
        if not response.get("beats"):
            raise Fault("the response contains no renewal", True)

        beat = response["beats"][0]
        ttl = float(beat.get("ttl", 0))
        if ttl <= 0:
            raise Lost(describe_end("the server ended it", beat.get("ended", {})))

        if "report" not in beat:
            raise Fault("the renewal contains no report", True)
        if int(beat["report"].get("revision", 0)) < known:
            raise Lost("the cluster has lost history, for example in a restore")

        self._apply(beat["report"])
        if self._sweeping is None or self._sweeping.done():
            self._sweeping = self.cluster.spawn(self._sweep())
        return ttl

    def _apply(self, report: Message) -> None:
        revision = int(report.get("revision", 0))
        if revision < self.report_revision:
            return

        self.report_revision = revision
        self.report = {int(entry["id"]): entry for entry in report.get("acquisitions", [])}
        for acquisition in list(self.acquisitions):
            acquisition.apply_report()

    async def _sweep(self) -> None:
        """End what the report lists although it is finished here. The next renewal retries."""
        live = {one.id for one in self.acquisitions.copy() if not one.stopped.reason or one.failure}
        if finished := sorted(self.report.keys() - live):
            with contextlib.suppress(Error):
                await self.end_acquisitions(self.cluster, finished)

    async def _follow(self) -> None:
        request = {"session": self.id}
        while True:
            try:
                async with self.cluster.stream("/v1/sessions/follow", request, _SILENCE_MAX) as messages:
                    async for message in messages:
                        if "report" in message:
                            self._apply(message["report"])
                        if "ended" in message:
                            self.loss.set(describe_end("the server ended it", message["ended"]))
                            return
            except Error as error:
                # Renewals carry the same news, only later.
                log.info("cannot watch session %x: %s", self.id, error)
                await asyncio.sleep(self.deadline.attempt(_clock.now()))


def close_grace(timeout: float) -> float:
    """Return the seconds that closing waits for blocks, if it has `timeout` seconds in all."""
    return min(CLOSE_GRACE, timeout / 2)


def describe_end(what: str, end: Message) -> str:
    """Return `what` with the cause and the operator's reason, as far as `end` has them."""
    cause = str(end.get("how") or end.get("cause") or "").lower().replace("_", " ")
    details = f"{cause} {end.get('reason', '')}".strip()
    return f"{what}: {details}" if details else what


def with_identity(labels: Mapping[str, str]) -> dict[str, str]:
    """Add the labels by which operators find this process, as far as there is room."""
    identity = _identity(os.getpid())
    if len(labels) + len(identity) <= _LABELS_MAX:
        return {**identity, **labels}

    merged = dict(labels)
    for name, value in identity.items():
        if len(merged) < _LABELS_MAX:
            merged.setdefault(name, value)
    return merged


@functools.lru_cache(maxsize=1)
def _identity(process: int) -> dict[str, str]:
    # Without the arguments, which may contain secrets.
    command = os.path.basename(sys.argv[0]) if sys.argv else ""
    command = command.encode(errors="replace")[:_LABEL_BYTES_MAX].decode(errors="ignore")
    labels = {"host": socket.gethostname(), "pid": str(process), "command": command}
    return {name: value for name, value in labels.items() if value}
