"""Jobs that start at most once per period: the steps that the blocking and the asyncio client share."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import os
import signal
import socket
import traceback
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Callable, Generic, TypeVar

from .. import _clock
from .._callbacks import log
from .._connection.backoff import Backoff, despite_outage
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message
from .._holder.acquisition import Acquisition, with_overrun
from .._holder.scope import Scopes
from .._holder.shutdown import SHUT_DOWN
from .._latch import Interrupted, Latch, unless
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
from .kv import Get, Key, Kv, Pair, Put, txn_result
from .lock_info import inspect_request
from .once_record import INTEGER_MAX, Run, decode_run, encode_run, finished
from .once_slot import Slot

#: The shortest wait for the lock, in seconds. Callers usually arrive in the same second, and the one that
#: got the lock needs a moment to record its start.
_WAIT_MIN = 3
#: Seconds between a waiter's reads of the record. Even on a slow disk, a free lock is granted sooner.
_POLL_INTERVAL = 1
#: Seconds for which a holder tries to record a result. They cover several elections.
_RECORD_TIMEOUT = 30
_PERMISSION_DENIED = 7
_STALE = "the guard does not hold: the grant has ended"

_Value = TypeVar("_Value")


@dataclass(frozen=True)
class OnceResult(Generic[_Value]):
    """The result of `Lock.once`."""

    #: This call ran the function. Otherwise it was skipped.
    ran: bool
    #: This call's run, or the recorded one that caused the skip.
    run: Run
    #: What the function returned; `None` after a skip.
    value: _Value | None = None


class Job:
    """One call of `Lock.once`."""

    def __init__(
        self,
        scopes: Scopes,
        name: str,
        per: float | None,
        slot: float | datetime | None,
        retry: bool,
        *,
        wait: float | None = None,
        time_zone: str | None = None,
        overdue_after: _clock.Duration | None = None,
    ) -> None:
        self._scopes = scopes
        self._name = name
        self._key = _key_of(name)
        self._retry = retry
        self._slot = Slot(_unix_ms(), per, slot, time_zone)
        if wait is None and self._slot.period:
            wait = self._slot.end - _clock.wall()
        self._give_up = None if wait is None else _clock.now() + max(wait, _WAIT_MIN)
        self._overdue_after = None
        if overdue_after is not None:
            self._overdue_after = min(_clock.whole_seconds("overdue_after", overdue_after), INTEGER_MAX)
        #: The run whose start may have been written, and the key once that is confirmed.
        self._claim: Run | None = None
        self._claimed: Pair | None = None
        #: The latest run, this call's or another's. Valid after a skip or `start`.
        self.run = Run(self._slot.start)
        #: The wait for the lock has raised `Busy`, but the slot is not due any more.
        self.is_skipped = False

    def wait_limit(self) -> float | None:
        """Return the seconds that are left to wait for the lock."""
        return None if self._give_up is None else max(round(self._give_up - _clock.now(), 1), _WAIT_MIN)

    async def is_skipped_early(self, refusal: Latch) -> bool:
        """Return whether the slot is known to be done, so that the caller need not request the lock.

        Raise `Closed` once a shutdown sets `refusal`.
        """
        is_done = self._is_done(await self._within(self.wait_limit(), self._read_early(), refusal))
        if is_done and (trigger := self._slot.trigger_long_after(self.run)):
            # The run may have been started by hand, so the server notes this time for the next one.
            with contextlib.suppress(Error):
                await self._scopes.call("/v1/jobs/check", {"name": self._name, "trigger": trigger})
        return is_done

    async def _read_early(self) -> Run | None:
        """Read the record, through outages until the wait limit. It is read again under the lock."""
        closings = self._scopes.closings
        backoff = Backoff()
        last = None
        while self._scopes.closings == closings:
            try:
                last = await last_run(self._scopes, self._name)
                break
            except (Unavailable, OutcomeUnknown) as error:
                if self._give_up is None or isinstance(error, (Untrusted, ClusterChanged)):
                    break
                if _clock.now() >= self._give_up:
                    raise
            await asyncio.sleep(backoff.pause())

        if self._scopes.closings != closings:
            # The request for the lock would reopen the client.
            raise Closed
        return last

    async def _within(
        self, wait: float | None, read: Coroutine[Any, Any, _Value], *refusals: Latch
    ) -> _Value:
        """Cut off a read soon after the wait limit, like the request for the lock."""
        try:
            return await unless(read, *refusals, timeout=math.inf if wait is None else with_overrun(wait))
        except Interrupted:
            if any(refusal.reason for refusal in refusals):
                raise Closed(SHUT_DOWN) from None
            cause = self._scopes.current().cluster.last_failure or "no response"
            raise Unavailable(f"cannot read {self._key} within the wait limit: {cause}") from None

    async def wait(self, waiter: Acquisition, request: Coroutine[Any, Any, _Value]) -> _Value:
        """Await the request for the lock. Set `is_skipped` and raise `Busy` as soon as the slot is done."""
        done = Latch()
        poll = waiter.cluster.spawn(self._poll(waiter, done))
        try:
            return await unless(request, done)
        except Interrupted:
            self.is_skipped = True
            raise Busy(done.reason) from None
        except Busy:
            self.is_skipped = await self._within(0, self._is_done_or_running(waiter))
            raise
        finally:
            poll.cancel()

    async def start(self, grant: Acquisition) -> bool:
        """Record the start of the slot. Return `False` if the slot is done."""
        try:
            return await unless(self._start(grant), grant.loss)
        except Interrupted:
            raise Lost(grant.loss.reason) from None

    async def finish(self, grant: Acquisition, error: BaseException | None) -> None:
        """Record the result if the start was recorded, and log a failure to do so.

        The first cancellation waits for the write, as the release that follows would end the guard.
        """
        if self._claim is None or grant.session.is_inherited:
            return

        claim = self._claim
        result = finished(claim, _unix_ms(), _describe(error, grant))
        self.run = result
        task = asyncio.ensure_future(self._finish(grant, claim, result))
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            await task
            raise

    def _is_done(self, last: Run | None) -> bool:
        """Return whether a recorded run rules out a start of this slot, and remember it if so."""
        if last is None:
            return False
        may_repeat = self._retry and last.state != "succeeded"
        if last.slot <= self._slot.start and (may_repeat or not self._slot.is_attempted_by(last)):
            return False

        if warning := self._slot.check_skip(self._key, last):
            log.warning("%s", warning)
        self.run = last
        return True

    async def _poll(self, waiter: Acquisition, done: Latch) -> None:
        """Set `done` when a run rules out the slot. Errors are left to the read after the wait."""
        while not done.reason:
            await asyncio.sleep(_POLL_INTERVAL)
            with contextlib.suppress(Error):
                if self._is_done(decode_run(await self._read(waiter))):
                    done.set("another caller has started the slot")

    async def _is_done_or_running(self, waiter: Acquisition) -> bool:
        last = decode_run(await self._read(waiter))
        if self._is_done(last):
            return True
        if last is None or not self._slot.is_attempted_by(last) or last.token <= 0:
            return False

        # The slot is not due while another caller runs it, even if this one would retry it.
        self.run = last
        request = {"name": self._name, "token": last.token}
        return bool((await waiter.cluster.call("/v1/locks/check-token", request)).get("current"))

    async def _start(self, grant: Acquisition) -> bool:
        stored = await despite_outage(lambda: self._read(grant))

        # This repeats only if a client without the lock has changed the key, for example to reset the job.
        while not self._is_done(last := decode_run(stored)):
            await self._check_clock(grant)
            self._claim = claim = self._run_after(last, grant.token)

            stored = await self._replace(grant, stored, claim)
            if _stores(stored, claim):
                self._claimed = stored
                self.run = claim
                return True
            self._claim = None
        return False

    def _run_after(self, last: Run | None, token: int) -> Run:
        return Run(
            slot=self._slot.start,
            period_s=self._slot.period,
            host=socket.gethostname(),
            pid=os.getpid(),
            token=token,
            attempt=min(last.attempt + 1, INTEGER_MAX) if last and self._slot.is_attempted_by(last) else 1,
            started_unix_ms=_unix_ms(),
            trigger_unix_ms=self._slot.trigger_unix_ms,
            time_zone=self._slot.time_zone,
            overdue_after_s=self._overdue_after,
            last_success_unix_ms=last.last_success_unix_ms if last else None,
            follows_failure=last is not None and last.state != "succeeded",
        )

    async def _check_clock(self, grant: Acquisition) -> None:
        """Refuse a slot that is far in the future, because its record would block all runs until then."""
        lock = await despite_outage(lambda: grant.cluster.call(*inspect_request(self._name)))
        holders = lock.get("holders", [])
        if [int(holder["token"]) for holder in holders] != [grant.token]:
            raise Stale(_STALE)

        # The slot was chosen before the grant, so the time since then does not matter.
        self._slot.check_clock(int(holders[0]["since_unix_ms"]) / 1000)

    async def _finish(self, grant: Acquisition, claim: Run, result: Run) -> None:
        async def record() -> None:
            stored = self._claimed or await self._read(grant)
            # If an interrupted start was not executed, the slot must stay available.
            if _stores(stored, claim) and not _stores(await self._replace(grant, stored, result), result):
                raise Error("another client has changed the key")

        limit = max(grant.cluster.options.timeout, min(grant.remaining, _RECORD_TIMEOUT))
        if not grant.remaining:
            # The guard may still hold, but the caller should learn of the loss soon.
            limit = min(limit, ATTEMPT_TIMEOUT)

        try:
            await unless(record(), timeout=limit)
        except (Error, Interrupted) as error:
            log.warning("cannot record the result of the job in %s: %s", self._key, str(error) or "timed out")

    async def _read(self, grant: Acquisition) -> Pair | None:
        # Unlike a call of `Kv`, this does not reopen a client that was closed during the job.
        with _naming("read", self._key):
            response = await grant.cluster.call("/v3/kv/txn", {"success": [Get(self._key).message()]})
        return _found(response)

    async def _replace(self, grant: Acquisition, previous: Pair | None, run: Run) -> Pair | None:
        """Write a run under the guard if the key has not changed, and return the key afterwards.

        The condition makes late copies harmless, so the request is repeated until a member responds.
        """
        read = Get(self._key).message()
        inner = {
            "compare": [(Key(self._key).revision == (previous.revision if previous else 0)).message],
            "success": [Put(self._key, encode_run(run)).message(), read],
            "failure": [read],
        }
        request = {"compare": [grant.grants[0]["guard"]["compare"]], "success": [{"request_txn": inner}]}

        with _naming("write", self._key):
            response = await despite_outage(lambda: grant.call("/v3/kv/txn", request))
        if not response.get("succeeded"):
            raise Stale(_STALE)
        return _found(response["responses"][0]["response_txn"])


async def last_run(scopes: Scopes, name: str) -> Run | None:
    """Return the latest run of the job under a lock, or `None` if it has never run."""
    with _naming("read", _key_of(name)):
        stored = await Kv(scopes).get(_key_of(name))
    return decode_run(stored)


def check_function(function: Callable[..., object], *, may_be_async: bool) -> None:
    """Raise `TypeError` for a function that would use up the slot without doing its work."""
    if not callable(function):
        raise TypeError(f"once needs a function, got {type(function).__name__}")

    for body in (function, type(function).__call__):
        if inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body):
            raise TypeError(f"cannot run the generator {function!r} once; pass a function that loops over it")
        if inspect.iscoroutinefunction(body) and not may_be_async:
            raise TypeError(f"the blocking client cannot run the coroutine {function!r}; use tenure.aio")

    try:
        inspect.signature(function, follow_wrapped=False).bind(None, None)
    except ValueError:
        # Some built-in functions have no signature.
        pass
    except TypeError as error:
        raise TypeError(f"{function!r} must accept two arguments, the grant and the run: {error}") from None


def check_result(grant: Acquisition) -> None:
    """Raise `Lost` if a job was asked to stop before it returned, as it may have done half of its work."""
    if not grant.is_released:
        grant.check_stop_request()


def _describe(error: BaseException | None, grant: Acquisition) -> str | None:
    """Return the text for a failed job, or `None` for one that has succeeded."""
    is_clean_exit = isinstance(error, SystemExit) and error.code in (None, 0)
    if (is_clean_exit or isinstance(error, asyncio.CancelledError)) and grant.should_stop():
        return f"lost: {grant.stop_request.reason}"
    if error is None:
        return None
    if is_clean_exit:
        # Frameworks such as click turn a handler's exception into an exit.
        causes = filter(None, (error, error.__context__))
        return "ended by a signal handler" if any(map(_is_from_signal_handler, causes)) else None
    return "".join(traceback.format_exception_only(type(error), error)).strip()


def _is_from_signal_handler(error: BaseException) -> bool:
    """Return whether a handler raised `error`, which ends a job in the middle of its work."""
    if isinstance(error, KeyboardInterrupt):
        return True

    handlers = [getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()]
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]

    for caller, frame in zip(frames, frames[1:]):
        # A handler that is wrapped, or no longer installed, still has the interrupted frame as an argument.
        names, variadic, _, values = inspect.getargvalues(frame)
        rest = values.get(variadic or "")
        arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
        if frame.f_code in handlers or any(argument is caller for argument in arguments):
            return True
    return False


@contextlib.contextmanager
def _naming(verb: str, key: str) -> Iterator[None]:
    """Add the key to a refusal, as the server's message does not name it."""
    try:
        yield
    except Refused as error:
        is_denied = error.code == _PERMISSION_DENIED
        advice = "; the user needs read and write permission for this key" if is_denied else ""
        raise Refused(f"cannot {verb} {key}: {error}{advice}", error.code, error.reason) from None


def _key_of(name: str) -> str:
    return f"once/{name}"


def _found(response: Message) -> Pair | None:
    return next(iter(txn_result(response, 0).found[0]), None)


def _stores(stored: Pair | None, run: Run) -> bool:
    """Return whether a key has exactly this run. The token in it tells this call's from all others."""
    return stored is not None and stored.value == encode_run(run)


def _unix_ms() -> int:
    return int(_clock.wall() * 1000)
