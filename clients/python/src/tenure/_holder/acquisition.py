"""One request for a lock or term, from its first attempt until the server confirms its end."""

import abc
import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from .. import _clock
from .._callbacks import log, on_loop
from .._connection.backoff import Backoff
from .._connection.first_attempt import FirstAttempt
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message, revision_of
from .._latch import Interrupted, Latch, Notice, schedule, unless, wait_any
from ..errors import (
    Busy,
    Closed,
    ClusterChanged,
    Error,
    Lost,
    OutcomeUnknown,
    Refused,
    Stale,
    Unavailable,
    Untrusted,
)
from .holder import HolderSession, describe_end
from .scope import Scope, Scopes
from .session import CLOSED

#: Seconds after which a waiter repeats its request even if no report calls for it.
_REPEAT_AFTER = 30.0
#: Seconds that the cluster gets to respond after a wait limit. Shorter limits count as this long, so
#: that they allow for passing a frozen member.
_OVERRUN = 2.0
#: Seconds that running code gets to stop when the application itself takes its grant away.
STOP_GRACE = 2.0
RELEASED = "it was released"
ENDED = "ACQUISITION_ENDED"
HELD_TOO_LONG = "it was held for longer than hold_at_most"

#: The grants of the running blocks around some code.
type Around = Iterable[Acquisition]


class Acquisition(abc.ABC):
    """The life cycle that locks and terms share. Other threads may read it, and make first attempts."""

    #: A shutdown lets the code under the grant continue for the grace period.
    gets_grace = True

    def __init__(self, scopes: Scopes, session: HolderSession, subject: str) -> None:
        self.scopes = scopes
        self.session = session
        self.cluster = session.cluster
        #: For messages, such as `lock jobs/nightly`.
        self.subject = subject
        #: Assigned by `HolderSession.add`.
        self.id = 0
        #: The owner ID of a released lock. With it, the server rewrites keys instead of adding some.
        self.spare_owner = ""
        self.grants: list[Message] = []
        self.token = 0
        #: Time at which the grant ends even if the session is renewed.
        self.limit = math.inf
        #: The thread or task that has received the grant, for a block or as a handle.
        self.acquirer: object = None
        #: The thread or task whose `with` block runs under the grant.
        self.runner: object = None
        #: The running calls of `to_thread`, which postpone the end.
        self.threads: set[asyncio.Future[Any]] = set()
        #: The grants of the running blocks in which this one was acquired.
        self.around: Around = ()
        #: The application released the grant while it was valid.
        self.is_released = False
        self._is_revoked = False
        #: The note for a term whose work has failed. The server must get it before the acquisition ends.
        self.failure = ""
        #: A term's work has raised an exception after a loss or a request to stop.
        self.was_stopped = False

        #: Receives the number of a question to a waiting candidate, if that needs a new rank.
        self.on_question: Callable[[int], None] | None = None

        #: The request to stop, as the application sees it.
        self.notice = Notice()
        #: Tells the application to stop. Unless it follows a loss, the grant stays valid.
        self.stop_request = Latch(self.notice)
        #: The grant may no longer be relied on.
        self.loss = Latch(self.stop_request)
        #: The application's code has stopped, so the end may be acknowledged.
        self.stopped = Latch()
        #: Nothing is left to do.
        self.ended = Latch()

        #: When requests were sent whose responses have not arrived.
        self._unanswered: list[float] = []
        #: The server certainly has no trace of this acquisition.
        self._left_nothing = True
        self._news = Latch()
        #: Revision of the latest response. Older reports may not list this acquisition yet.
        self._answered_at = math.inf
        self._tasks: list[asyncio.Task[None]] = []
        self._request_seen: tuple[Message, str] | None = None
        self._listeners: list[Callable[[str], object]] = []
        #: The first attempt of the request or of the release.
        self._first: FirstAttempt | None = None
        #: The loop has begun the end. A caller's thread may set `stopped` earlier.
        self._is_ending = False
        #: The time from which the wait limit counts.
        self.began = _clock.now()

    @abc.abstractmethod
    async def request(self, give_up: float) -> list[Message]:
        """Wait for the grants. Raise `Busy` at the time `give_up`."""

    @abc.abstractmethod
    async def _release(self) -> bool:
        """Release the grant by its token. Return whether that ended the acquisition."""

    @property
    def is_running(self) -> bool:
        """Whether a `with` block or a call of `to_thread` runs under the grant."""
        return (self.runner is not None or bool(self.threads)) and not self.stopped.reason

    @property
    def is_in_use(self) -> bool:
        """Whether closing must keep the grant. `close` keeps those of running code, a shutdown all."""
        is_enclosed = any(self.around)
        is_kept = self.acquirer is not None and self._is_shutting_down and bool(self.session.remaining)
        return self.is_running or ((is_enclosed or is_kept) and not self.stopped.reason)

    @property
    def is_unreleased(self) -> bool:
        """Whether the application has received the grant, and may still work under it."""
        return self.acquirer is not None and not self.stopped.reason

    @property
    def may_have_successor(self) -> bool:
        """Whether the grant was lost, and not only given up by the application."""
        return self._is_revoked or not self.session.remaining or _clock.now() >= self.limit

    @property
    def _is_shutting_down(self) -> bool:
        return bool(self.scopes.shutdown.begun.reason)

    @property
    def remaining(self) -> float:
        """Seconds for which the grant may still be relied on."""
        # The deadline is read before the loss, as a renewal writes them in the opposite order.
        left = self.session.remaining
        if left and self.limit < math.inf and (left := min(left, self.limit - _clock.now())) <= 0:
            self.loss.set(HELD_TOO_LONG)
        return 0.0 if self.loss.reason else left

    def check(self) -> None:
        """Raise `Lost` if the grant has ended."""
        if not self.remaining:
            if not self.loss.reason:
                self.session.check()
            raise Lost(self.loss.reason)

    def should_stop(self) -> bool:
        """Return whether the grant has ended, or the application was asked to stop."""
        return not self.remaining or bool(self.notice.reason)

    def check_stop_request(self) -> None:
        """Raise `Lost` if the application should stop."""
        self.check()
        if self.notice.reason:
            raise Lost(self.notice.reason)

    def on_error(self, error: BaseException) -> None:  # noqa: B027
        """Note the exception that has ended the grant's block. Safe to call from any thread."""

    def ask_to_stop(self) -> None:
        """Announce that the client is being closed. A grant that is in use stays valid."""
        if self.is_in_use:
            self.stop_request.set(CLOSED)
        else:
            self.loss.set(CLOSED)

    def accept(self, grants: list[Message]) -> None:
        """Record the grants, and compare them with the newest report, as the response may be old."""
        self._record(grants)
        self.apply_report()

    def _record(self, grants: list[Message]) -> None:
        self.grants = grants
        self.token = int(grants[0]["token"])
        if self.token > self.session.greatest_token:
            self.session.greatest_token = self.token

    def hand_to(self, caller: object, around: Around = (), for_block: bool = False) -> None:
        """Record which code runs under the grant."""
        self.around = around
        self.acquirer = caller
        self.runner = caller if for_block else None
        if caller is not None and log.getEffectiveLevel() <= logging.DEBUG:
            # A log has mutexes, which the caller's thread must not hold.
            schedule(self.cluster.loop, log.debug, "acquired %s with token %d", self.subject, self.token)

    def apply_report(self) -> None:
        """React to the session's newest report."""
        # Read once, as the caller's thread may be recording the grant.
        token = self.token
        if token > self.session.report_revision:
            return

        entry = self.session.report.get(self.id, {})
        if question := entry.get("question"):
            self._answer(question, is_waiting=entry.get("state") == "WAITING")

        if not token:
            is_informed = entry or self.session.report_revision >= self._answered_at
            if is_informed and entry.get("state") != "WAITING":
                self._news.set("the state has changed")
        elif entry.get("state") != "GRANTED" or int(entry.get("token", 0)) != token:
            self.apply_revocation(entry.get("revocation", {}))
        elif "handover" in entry:
            self._announce(entry["handover"], "to_candidate_id")
        else:
            self._announce(entry.get("release_requested"), "reason")

    def _answer(self, question: Message, is_waiting: bool) -> None:
        """Show a transfer that this candidate is alive. The next report repeats an unanswered question."""

        async def send() -> None:
            try:
                await self.call("/v1/elections/update-candidate", question)
            except Error as error:
                log.info("cannot answer the question of a transfer in %s: %s", self.subject, error)

        if is_waiting and self.on_question is not None:
            self.on_question(int(question["question"]))
        elif not self.stopped.reason and not self.cluster.is_closed:
            self.cluster.spawn(send())

    def apply_revocation(self, revocation: Message) -> None:
        """Mark the grant as lost. Safe to call from any thread."""
        self._is_revoked = True
        if not self.loss.reason:
            reason = describe_end("the grant was revoked", revocation)
            self.loss.set(reason)
            log.warning("%s with token %d is lost: %s", self.subject, self.token, reason)
            schedule(self.cluster.loop, self._watch_if_forgotten)

    def listen(self, callback: Callable[[str], object]) -> None:
        """Call `callback` for each request to release or hand over, including a pending one."""
        self._listeners.append(callback)
        if self._request_seen is not None and not self.loss.reason:
            on_loop(callback, self._request_seen[1])

    async def release(self, reason: str, caller: object) -> None:
        """End the grant on the application's request. Another's block first gets time to stop."""
        if self.session.is_inherited or await self.release_at_once(caller, blocks=False):
            return
        self.is_released |= bool(self.remaining)
        self.loss.set(reason)

        if self.is_running and self.runner not in (None, caller):
            # If this wait is cancelled, the end of the block releases the grant.
            await wait_any(self.stopped, timeout=STOP_GRACE)
        await self.finish()

    async def release_at_once(self, caller: object, blocks: bool) -> bool:
        """Release a valid lock in the thread or task that has acquired it. Return whether it has ended.

        If not, `end` must follow, which continues the attempt. With `blocks`, this never suspends.
        """
        return False

    async def finish(self) -> None:
        """End the acquisition, and wait briefly for the confirmation. Failures are only logged."""
        self.end()
        await self.stopped.wait()
        patience = ATTEMPT_TIMEOUT + 1 if self.session.remaining else 1
        await wait_any(self.ended, timeout=min(patience, self.cluster.options.timeout))

    def end(self) -> None:
        """End the acquisition in the background. Only `threads` may still run under its grant."""
        if self._is_ending or not self.is_released:
            self._drop_first()
        if self._is_ending:
            return
        if self.threads:
            next(iter(self.threads)).add_done_callback(lambda _: self.end())
            return
        if self._left_nothing or (self.token and self.session.is_overdue):
            self.discard()
            return
        self._stop()
        self.session.ending.add(self)
        if not self.is_released:
            self.session.abandoned.add(self)

        if self.cluster.loop is not asyncio.get_running_loop():
            # The grant has outlived an `asyncio.run`.
            self.cluster = self.scopes.current().cluster
        task = self.cluster.spawn(self._end())
        task.add_done_callback(lambda _: self.discard())
        self._tasks.append(task)

    def end_soon(self) -> None:
        """End the acquisition from any thread. The caller's next request already knows of that."""
        if not self.session.is_inherited:
            if not self._is_ending:
                self.session.ending.add(self)
            schedule(self.cluster.loop, self.end)

    def discard(self) -> None:
        """Finish locally, as nothing needs to be sent to the server."""
        self._stop()
        self._drop_first()
        self.session.remove(self)
        self.ended.set("ended")

    def _drop_first(self) -> None:
        # An attempt that is not open belongs to its caller.
        if self._first is not None and self._first.is_open:
            self._first.close()

    def _stop(self) -> None:
        self._is_ending = True
        self.loss.set(RELEASED)
        self.stopped.set("stopped")
        self._listeners.clear()
        while self._tasks:
            self._tasks.pop().cancel()

    async def _end(self) -> None:
        with contextlib.suppress(Error):
            if self.is_released and not self._unanswered and await self._release():
                return

        backoff = Backoff()
        while True:
            try:
                return await self._end_in_any_state()
            except Lost, Stale:
                return
            except Error as error:
                log.warning("cannot release %s yet: %s", self.subject, error)
                is_final = isinstance(error, Refused)
                if is_final or self.cluster.is_closed or not self.session.remaining_at_server:
                    return
            await asyncio.sleep(backoff.pause())

    async def _end_in_any_state(self) -> None:
        await self.session.end_acquisitions(self.cluster, [self.id])

    async def call(self, path: str, request: Message, first: FirstAttempt | None = None) -> Message:
        """Send a request that names this acquisition. No cluster with another ID receives it."""
        return await self.cluster.call(path, request, timeline=self.session.timeline, first=first)

    async def _send(self, path: str, request: Message, give_up: float, wait: float = 0.0) -> Message:
        """Send the request. Return an empty message if the cluster is unavailable before `give_up`."""
        # Keeps a request from starting after the end.
        self.check()
        self._left_nothing = False
        if (first := self._first) is None or not first.is_open:
            self._news = Latch()
        request = {**request, "acquisition_id": self.id}

        try:
            response = await self.cluster.call(path, request, wait=wait, sent=self._unanswered, first=first)
        except ClusterChanged, Untrusted:
            self.check()
            raise
        except (Unavailable, OutcomeUnknown) as error:
            if _clock.now() >= give_up:
                raise
            log.warning("retrying the request for %s: %s", self.subject, error)
            return {}
        except Lost as error:
            self.session.loss.set(str(error))
            raise

        self._unanswered.pop()
        self._answered_at = revision_of(response)
        # A later report may have overtaken the response.
        if self.session.report_revision > self._answered_at:
            self.apply_report()
        return response

    async def _wait_for_report(self, give_up: float) -> Message:
        """Return the grant if a report carries it, or an empty message if the request must be repeated."""
        interval = _REPEAT_AFTER * random.uniform(0.5, 1)
        await wait_any(self._news, timeout=min(interval, give_up - _clock.now()))

        entry = self.session.report.get(self.id, {})
        return entry if entry.get("state") == "GRANTED" and entry.get("guard") else {}

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` until the acquisition ends."""
        self._tasks.append(self.cluster.spawn(work))

    def _watch_if_forgotten(self) -> None:
        if not self.stopped.reason and not self.cluster.is_closed:
            self._spawn(self._end_if_forgotten(self.session.deadline.end_at))

    async def _end_if_forgotten(self, deadline: float) -> None:
        """Free the rest of a lost grant that has no block, as its holder may never release it."""
        await _clock.sleep_until(deadline)
        if not self.is_running and self.session.remaining:
            self.end()

    def _announce(self, request: Message | None, field: str) -> None:
        seen = None if request is None else (request, str(request.get(field, "")))
        if seen is not None and seen != self._request_seen and not self.loss.reason:
            log.info("the holder of %s is asked to give it up", self.subject)
            for callback in self._listeners:
                on_loop(callback, seen[1])
            self._on_request(seen[1])
        self._request_seen = seen

    def _on_request(self, detail: str) -> None:  # noqa: B027
        """React to a new request to release or hand over, after the listeners."""


def with_overrun(wait: float) -> float:
    """Return the seconds after which a wait with this limit is cut off."""
    return max(wait, _OVERRUN) + _OVERRUN


async def acquire[Kind: Acquisition](
    scope: Scope,
    create: Callable[[HolderSession], Kind],
    ttl: int,
    wait: float | None,
    refusal: Latch,
    *stops: Latch,
    begun: Kind | None = None,
) -> Kind:
    """Return an acquisition with a valid grant. After any failure, nothing stays held or queued.

    Raise `Closed` once the scope is closed, or a shutdown sets `refusal`. The request continues with an
    acquisition that the caller has `begun`.
    """
    if wait is not None and math.isnan(wait):
        raise ValueError("wait must be a number of seconds or None, got nan")
    began = _clock.now() if begun is None else begun.began
    give_up = math.inf if wait is None else began + wait
    # Without a limit, a wrong address must lead to an error instead of an endless wait.
    outage_limit = -math.inf if wait is None else give_up
    # A request that does not wait is limited by the client's timeout, like any other call.
    cutoff = began + with_overrun(wait) if wait and wait > 0 else math.inf
    if begun is None:
        await scope.settle(cutoff)

    backoff = Backoff()
    while True:
        session = None
        try:
            if begun is None:
                session = await scope.session(ttl, refusal, *stops, timeout=cutoff - _clock.now())
                await session.admit(give_up, cutoff, refusal, *stops)
                session.add(acquisition := create(session))
            else:
                acquisition, begun = begun, None
                session = acquisition.session
            if await _obtain(acquisition, give_up, cutoff, refusal):
                return acquisition
        except Interrupted:
            text = f"the cluster has not served the request within {wait} s"
            cause = scope.cluster.last_failure or "no response"
            raise (Unavailable if session is None else OutcomeUnknown)(f"{text}: {cause}") from None
        except Error as error:
            if closing := refusal.reason or scope.closed.reason:
                raise Closed(closing) from None
            if _clock.now() >= outage_limit or not _may_pass(error, session):
                raise
            log.warning("retrying a request for a lock or term: %s", error)

        await wait_any(refusal, timeout=backoff.pause())


async def _obtain(acquisition: Acquisition, give_up: float, cutoff: float, refusal: Latch) -> bool:
    """Wait for a valid grant, or end the acquisition. Return false if another should take its place.

    Raise `Interrupted` at the time `cutoff`.
    """
    try:
        try:
            grants = await unless(
                _request(acquisition, give_up), acquisition.loss, refusal, timeout=cutoff - _clock.now()
            )
            if not acquisition.loss.reason:
                acquisition.accept(grants)
        except Interrupted:
            if not acquisition.loss.reason and not refusal.reason:
                raise

        if refusal.reason:
            raise Closed(refusal.reason)
        if acquisition.remaining:
            return True
        acquisition.session.check()
        if acquisition.loss.reason in (HELD_TOO_LONG, CLOSED):
            raise Lost(acquisition.loss.reason)
    except Busy:
        # Before the caller continues, as it may request the lock again.
        await acquisition.finish()
        raise
    except GeneratorExit:
        raise
    except BaseException as error:
        if not (isinstance(error, Refused) and error.reason == ENDED):
            acquisition.end()
            raise

    # It ended before any code ran under it.
    await acquisition.finish()
    return False


async def _request(acquisition: Acquisition, give_up: float) -> list[Message]:
    """Wait for the grants. Raise `Refused` if a second cluster serves before or after that."""
    await acquisition.cluster.split.rule_out()
    grants = acquisition.grants or await acquisition.request(give_up)
    await acquisition.cluster.split.rule_out()
    return grants


def _may_pass(error: Error, session: HolderSession | None) -> bool:
    """Return whether a waiter with a limit outlasts an error: an outage, an expiry or a full quota."""
    if isinstance(error, Lost):
        return session is not None and session.is_overdue
    if isinstance(error, Refused):
        return error.reason == "QUOTA"
    # With a session, the acquisition retries by itself and keeps its place.
    is_outage = session is None and isinstance(error, (Unavailable, OutcomeUnknown))
    return is_outage and not isinstance(error, (ClusterChanged, Untrusted))
