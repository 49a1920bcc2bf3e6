"""Jobs that start at most once per slot. The server's Jobs service decides what is due."""

import asyncio
import contextlib
import inspect
import itertools
import math
import os
import signal
import socket
import traceback
from annotationlib import Format
from collections.abc import Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import date, datetime
from typing import Any, Generic, TypeVar

from .. import _clock
from .._callbacks import log
from .._connection.backoff import Backoff, despite_outage
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message
from .._holder.acquisition import Acquisition, with_overrun
from .._holder.scope import Scope, Scopes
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
    Unavailable,
    Untrusted,
)

#: The shortest wait for the lock, in seconds. Callers usually arrive in the same second, and the one that
#: got the lock needs a moment to record its start.
_WAIT_MIN = 3
#: Seconds between a waiter's checks of the slot. Even on a slow disk, a free lock is granted sooner.
_POLL_INTERVAL = 1
#: Seconds for which a holder tries to record a result. They cover several elections.
_RECORD_TIMEOUT = 30
#: The server stores no more bytes of an error.
_ERROR_LENGTH_MAX = 256
#: The last second of the year 9999, in Unix time.
_SECONDS_MAX = 253_402_300_799
_PERMISSION_DENIED = 7

_Value = TypeVar("_Value")


@dataclass(frozen=True)
class Run:
    """One run of a scheduled job."""

    #: The scheduled time that identifies the run, in Unix seconds.
    slot: int
    #: 0 if the run had no period.
    period_s: int = 0
    host: str = ""
    pid: int = 0
    token: int = 0
    #: Counts the starts of this slot.
    attempt: int = 1
    #: Read from the server's clock, like `finished_unix_ms`.
    started_unix_ms: int = 0
    #: `succeeded`, `failed`, or `started`: running if the token still holds the lock, else interrupted.
    state: str = "started"
    finished_unix_ms: int | None = None
    #: Set if the command line recorded the result.
    exit_code: int | None = None
    #: The first 256 bytes of the error of a job that a library ran.
    error: str | None = None
    #: When `once` was called.
    trigger_unix_ms: int | None = None
    #: `None` for UTC.
    time_zone: str | None = None
    #: The `overdue_after` of the call.
    overdue_after_s: int | None = None
    #: The end of the job's latest successful run, if one is known.
    last_success_unix_ms: int | None = None
    #: The previous run failed or was interrupted.
    follows_failure: bool = False
    #: The run was requested with `tenure job trigger`. The slot of an extra run is the time of that request.
    manual: bool = False
    #: The crontab expression under which the run was started.
    cron: str | None = None


@dataclass(frozen=True)
class OnceResult(Generic[_Value]):  # noqa: UP046 (griffe takes the new syntax for a removed base class)
    """The result of `Lock.once`."""

    #: This call ran the function. Otherwise it was skipped.
    ran: bool
    #: This call's run, or the recorded one that caused the skip. Its slot is 0 if a paused job has never run.
    run: Run
    #: What the function returned; `None` after a skip.
    value: _Value | None = None


class Job:
    """One occasion to run a job: the `trigger` of a call of `Lock.once`, or an `offer` to a runner."""

    def __init__(
        self, scopes: Scopes, name: str, occasion: Message, wait: float | None, scope: Scope | None = None
    ) -> None:
        #: The only scope for the lock's request, if any. A runner must not reopen a closed client.
        self.scope = scope
        self._scopes = scopes
        self._name = name
        self._request = {"name": name, **occasion}
        self._is_offer = "offer" in occasion
        self._has_own_limit = wait is not None
        # The period stands in for the end of the slot until the server has named that.
        limit = (occasion["trigger"]["period_s"] or math.inf) if wait is None else wait
        self._give_up = _clock.now() + max(limit, _WAIT_MIN)
        self._may_have_started = False
        #: The latest run, this call's or another's. Valid after a skip or `start`.
        self.run = Run(0)
        #: The slot is not due any more.
        self.is_skipped = False
        #: The server has confirmed the start of this call's run.
        self.has_started = False

    def wait_limit(self) -> float:
        """Return the seconds that are left to wait for the lock."""
        return 0 if self._is_offer else max(round(self._give_up - _clock.now(), 1), _WAIT_MIN)

    async def is_skipped_early(self, caller: object, around: Iterable[Acquisition]) -> bool:
        """Return whether the slot is known to be done, so that the caller need not request the lock.

        Raise `Closed` once a shutdown refuses the thread or task `caller`, inside the blocks `around`.
        """
        with _explaining_denial(self._name), self._scopes.shutdown.refusal_for(caller, around) as refusal:
            check = await self._within(self.wait_limit(), self._check_early(), refusal)
        if check.get("outcome") == "DONE":
            self._skip(check)
        elif (slot_end := int(check.get("slot_end", 0))) and not self._has_own_limit:
            self._give_up = _clock.now() + max(slot_end - _clock.wall(), _WAIT_MIN)
        return self.is_skipped

    async def _check_early(self) -> Message:
        """Check the slot, through outages until the wait limit. `start` decides in any case."""
        closings = self._scopes.closings
        backoff = Backoff()
        check: Message = {}
        while self._scopes.closings == closings:
            try:
                check = await self._scopes.call("/v1/jobs/check", self._request)
                break
            except (Unavailable, OutcomeUnknown) as error:
                if isinstance(error, (Untrusted, ClusterChanged)):
                    break
                if _clock.now() >= self._give_up:
                    raise
            await asyncio.sleep(backoff.pause())

        if self._scopes.closings != closings:
            # The request for the lock would reopen the client.
            raise Closed
        return check

    async def _within[Value](self, wait: float, read: Coroutine[Any, Any, Value], *refusals: Latch) -> Value:
        """Cut off a read soon after the wait limit, like the request for the lock."""
        try:
            return await unless(read, *refusals, timeout=with_overrun(wait))
        except Interrupted:
            if any(refusal.reason for refusal in refusals):
                raise Closed(SHUT_DOWN) from None
            cause = self._scopes.current().cluster.last_failure or "no response"
            raise Unavailable(f"cannot check job {self._name} within the wait limit: {cause}") from None

    async def wait[Value](self, waiter: Acquisition, request: Coroutine[Any, Any, Value]) -> Value:
        """Await the request for the lock. Set `is_skipped` and raise `Busy` as soon as the slot is done."""
        if self._is_offer:
            return await request

        done = Latch()
        poll = waiter.cluster.spawn(self._poll(waiter, done))
        try:
            return await unless(request, done)
        except Interrupted:
            self._skip(poll.result())
            raise Busy(done.reason) from None
        except Busy:
            # The slot is not due while another caller runs it, even if this one would retry it.
            check = await self._within(0, waiter.cluster.call("/v1/jobs/check", self._request))
            if check.get("outcome") != "DUE":
                self._skip(check)
            raise
        finally:
            poll.cancel()

    async def start(self, grant: Acquisition) -> bool:
        """Record the start of the slot. Return `False` if the slot is done."""
        request = {**self._request, "token": grant.token, "host": socket.gethostname(), "pid": os.getpid()}
        if self._is_offer:
            request["unix_ms"] = _clock.wall_ms()
        self._may_have_started = True
        try:
            with _explaining_denial(self._name):
                start = despite_outage(lambda: grant.call("/v1/jobs/start", request))
                response = await unless(start, grant.loss)
        except Interrupted:
            raise Lost(grant.loss.reason) from None

        if response.get("started"):
            self.run = _run_of(response["run"])
            self.has_started = True
        else:
            self._skip(response)
        return self.has_started

    async def finish(self, grant: Acquisition, error: BaseException | None) -> None:
        """Record the result if the start was recorded, and log a failure to do so.

        The first cancellation waits for the write, as the release that follows would end the guard.
        """
        if not self._may_have_started or grant.session.is_inherited:
            return

        task = asyncio.ensure_future(self._finish(grant, _describe(error, grant)))
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            await task
            raise

    def _skip(self, response: Message) -> None:
        if warning := response.get("warning"):
            log.warning("%s", warning)
        if "run" in response:
            self.run = _run_of(response["run"])
        self.is_skipped = True

    async def _poll(self, waiter: Acquisition, done: Latch) -> Message:
        """Set `done` and return the check that rules out the slot. Errors are left to the next step."""
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            with contextlib.suppress(Error):
                check = await waiter.cluster.call("/v1/jobs/check", self._request)
                if check.get("outcome") == "DONE":
                    done.set("another caller has started the slot")
                    return check

    async def _finish(self, grant: Acquisition, failure: str | None) -> None:
        request = {"name": self._name, "token": grant.token}
        if failure is None:
            self.run = replace(self.run, state="succeeded")
        else:
            # JSON cannot carry the surrogates that file names may contain.
            request["error"] = failure[:_ERROR_LENGTH_MAX].encode(errors="replace").decode()

        limit = max(grant.cluster.options.timeout, min(grant.remaining, _RECORD_TIMEOUT))
        if not grant.remaining:
            # The guard may still hold, but the caller should learn of the loss soon.
            limit = min(limit, ATTEMPT_TIMEOUT)

        try:
            finished = await unless(
                despite_outage(lambda: grant.call("/v1/jobs/finish", request)), timeout=limit
            )
            self.run = _run_of(finished["run"])
        except (Error, Interrupted) as error:
            # After a start without a response, there may be no run to finish.
            if self.run.token == grant.token:
                log.warning("cannot record the result of job %s: %s", self._name, str(error) or "timed out")


async def last_run(scopes: Scopes, name: str) -> Run | None:
    """Return the latest run of the job under a lock, or `None` if it has never run."""
    response = await scopes.call("/v1/jobs/inspect", {"name": name})
    return _run_of(response["run"]) if "run" in response else None


def trigger_of(
    per: _clock.Duration | None,
    cron: str | None,
    slot: float | datetime | None,
    retry: bool,
    time_zone: str | None,
    overdue_after: _clock.Duration | None,
) -> Message:
    """Validate the arguments of `Lock.once`, and return them with the current time."""
    if per is None and cron is None and slot is None:
        raise ValueError("once needs a period (per), a crontab expression (cron) or a slot")
    period = 0 if per is None else _clock.to_seconds(per)
    if per is not None and not (1 <= period <= _SECONDS_MAX and period == int(period)):
        raise ValueError(f"per must be a whole number of seconds, at least 1, got {period!r}")

    trigger = {
        "unix_ms": _clock.wall_ms(),
        "period_s": int(period),
        "time_zone": time_zone or "",
        "retry": bool(retry),
    }
    if cron is not None:
        trigger["cron"] = cron
    if slot is not None:
        trigger["slot"] = _unix_seconds(slot)
    if overdue_after is not None:
        trigger["overdue_after_s"] = min(_clock.whole_seconds("overdue_after", overdue_after), _SECONDS_MAX)
    return trigger


def check_function(function: Callable[..., object], *, may_be_async: bool) -> None:
    """Raise `TypeError` for a function that would use up the slot without doing its work."""
    if not callable(function):
        raise TypeError(f"a job needs a function, got {type(function).__name__}")

    for body in (function, type(function).__call__):
        if inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body):
            raise TypeError(
                f"cannot run the generator {function!r} as a job; pass a function that loops over it"
            )
        if inspect.iscoroutinefunction(body) and not may_be_async:
            raise TypeError(f"the blocking client cannot run the coroutine {function!r}; use tenure.aio")

    try:
        # Annotations may use names that only type checkers import.
        signature = inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)
        signature.bind(None, None)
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

    for caller, frame in itertools.pairwise(frames):
        # A handler that is wrapped, or no longer installed, still has the interrupted frame as an argument.
        names, variadic, _, values = inspect.getargvalues(frame)
        rest = values.get(variadic or "")
        arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
        if frame.f_code in handlers or any(argument is caller for argument in arguments):
            return True
    return False


@contextlib.contextmanager
def _explaining_denial(name: str) -> Iterator[None]:
    """Name the job's key in a denial, as the server's message does not."""
    try:
        yield
    except Refused as error:
        if error.code != _PERMISSION_DENIED:
            raise
        advice = f"the job's lock and the key once/{name} need read and write permission"
        raise Refused(f"cannot run job {name}: {error}; {advice}", error.code, error.reason) from None


def _unix_seconds(slot: float | datetime) -> int:
    if isinstance(slot, datetime):
        if slot.utcoffset() is None:
            raise ValueError(f"the slot {slot} needs a time zone, so that it means the same on all hosts")
        slot = slot.timestamp()
    if isinstance(slot, (str, date)):
        raise TypeError(f"the slot must be Unix seconds or a datetime with a time zone, got {slot!r}")

    if not 0 <= slot <= _SECONDS_MAX:
        raise ValueError(f"the slot must be between 0 and {_SECONDS_MAX} Unix seconds, got {slot!r}")
    return int(slot)


def _run_of(run: Message) -> Run:
    def optional(field: str) -> int | None:
        return None if run.get(field) is None else int(run[field])

    return Run(
        slot=int(run.get("slot", 0)),
        period_s=int(run.get("period_s", 0)),
        host=run.get("host", ""),
        pid=int(run.get("pid", 0)),
        token=int(run.get("token", 0)),
        attempt=int(run.get("attempt", 1)),
        started_unix_ms=int(run.get("started_unix_ms", 0)),
        state=run["state"].lower() if run["state"] in ("SUCCEEDED", "FAILED") else "started",
        finished_unix_ms=optional("finished_unix_ms"),
        exit_code=optional("exit_code"),
        error=run.get("error") or None,
        time_zone=run.get("time_zone") or None,
        trigger_unix_ms=optional("trigger_unix_ms"),
        overdue_after_s=optional("overdue_after_s"),
        last_success_unix_ms=optional("last_success_unix_ms"),
        follows_failure=run.get("follows_failure", False),
        manual=run.get("manual", False),
        cron=run.get("cron") or None,
    )
