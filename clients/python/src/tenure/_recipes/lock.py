"""Locks: acquires them, holds them while the holder's code runs, and releases them afterwards."""

import asyncio
import contextlib
import copy
import inspect
import math
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from typing import cast

from .. import _clock
from .._callbacks import log
from .._clock import Duration
from .._connection.first_attempt import FirstAttempt
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message
from .._connection.slots import Slots
from .._holder.acquisition import HELD_TOO_LONG, RELEASED, STOP_GRACE, Acquisition, Around, acquire
from .._holder.holder import ABANDONED_MAX, HolderSession, with_identity
from .._holder.scope import Scope, Scopes
from .._latch import schedule, wait_any
from ..errors import Busy, Deadlock, Error, Lost, OutcomeUnknown, Unavailable
from .held import Held, Holding, enclosing
from .lock_info import LockInfo, busy, inspect_request, lock_info
from .once import Job, OnceResult, Run, check_function, check_result, last_run, trigger_of
from .runner import Runner, schedule_of

#: Seconds that a first request waits at the server, whose response is faster than a report.
_FIRST_WAIT = 1.0
#: Maximum number of such requests per session. Other waiters need no connection at all.
_WAITING_CALLS_MAX = 8
#: With more acquisitions in a session, requests take turns, of which each lock has `_TURNS`. Every handover
#: sends a report of all queued requests, so thousands would slow it down.
_CROWD, _TURNS = 256, 32
_ACQUIRE = "/v1/locks/acquire"
_RELEASE = "/v1/locks/release"

Names = str | Sequence[str]


class Locked(Held):
    """A lock that is held."""

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition)
        #: The token of each lock, by name.
        self.tokens = {str(grant["name"]): int(grant["token"]) for grant in acquisition.grants}

    def on_release_requested(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with a reason when another client asks for the lock. The holder decides."""
        self._acquisition.listen(callback)

    async def release(self) -> None:
        """Release this grant, and never a later one. Call it when the work has stopped, also after a loss.

        A block in another task first gets 2 s to end. If no member responds, this continues in the
        background while the session lasts.
        """
        await self._acquisition.release(RELEASED, asyncio.current_task())


class Lock(Holding[Locked]):
    """A lock, or several that are acquired together. Use it with `async with`, or `acquire` it."""

    def __init__(
        self,
        scopes: Scopes,
        names: Names,
        *,
        wait: float | None,
        shared: bool,
        permits: int,
        of: int,
        delay: Duration | None,
        labels: Mapping[str, str] | None,
        hold_at_most: float | None,
        ttl: Duration | None,
    ) -> None:
        super().__init__()
        if hold_at_most is not None and not hold_at_most > 0:
            raise ValueError(f"hold_at_most must be greater than 0 seconds, got {hold_at_most!r}")
        self.names = [names] if isinstance(names, str) else list(names)
        if not all(isinstance(name, str) for name in self.names):
            raise TypeError(f"lock names must be str, got {names!r}")

        if shared and (permits or of):
            raise ValueError(
                "shared cannot be combined with permits or of; a semaphore's holders share it anyway"
            )

        permits = permits or (1 if of else 0)
        mode = "LOCK_MODE_PERMITS" if permits else "LOCK_MODE_SHARED" if shared else "LOCK_MODE_EXCLUSIVE"
        counts = {"permits": permits, "capacity": of} if permits else {}
        self._specs = [{"name": name, "mode": mode, **counts} for name in self.names]
        self._scopes = scopes
        self._wait = wait
        #: Set in the copy that a job acquires.
        self._waiting_job: Job | None = None
        self._delay = None if delay is None else _clock.whole_seconds("delay", delay)
        self._labels = dict(labels or {})
        self._hold_at_most = hold_at_most
        self._ttl = _clock.whole_seconds("ttl", ttl or scopes.ttl)

    async def acquire(self) -> Locked:
        """Wait for the lock. Raise `Busy` if it is not granted in time.

        If the task is cancelled, it leaves the queue.
        """
        task = asyncio.current_task()
        return await self._acquire(enclosing(task), task)

    async def serve(
        self,
        function: Callable[[Locked, Run], Awaitable[object]],
        *,
        cron: str,
        time_zone: str | None = None,
        start_within: Duration | None = None,
        retries: int = 0,
    ) -> None:
        """Declare a job's schedule, and run `function(held, run)` like `once` for each offered slot.

        Any number of processes may serve a job. The call logs and outlasts outages, exceptions of the
        function and a lost lock. It raises `Refused` for an invalid schedule, and for a refused login or
        permission. It returns when the client is closed or shut down, after a run in progress has ended.
        The lock's `wait` does not apply.

        Args:
            function: The job, as in `once`.
            cron: The five fields of a crontab, optionally after one for seconds, or a name such as `@daily`.
            time_zone: An IANA name, such as `Europe/London`, in which to read `cron` instead of UTC.
            start_within: The time after which a slot that has not started is missed. By default, it stays
                due until the next slot.
            retries: How often a failed or interrupted slot is started again, by any runner, until the next
                slot. The job must tolerate that.
        """
        check_function(function, may_be_async=True)
        with self._runner(schedule_of(cron, time_zone, start_within, retries)) as runner:
            while job := await runner.next():
                with runner.outlasting(job):
                    try:
                        await self._run_job(job, function)
                    except asyncio.CancelledError as error:
                        # The function may have awaited a cancelled task, which must not end the runner.
                        if (task := asyncio.current_task()) and not task.cancelling():
                            raise RuntimeError("the function was cancelled") from error
                        raise

    async def once[Value](
        self,
        function: Callable[[Locked, Run], Awaitable[Value]],
        *,
        per: Duration | None = None,
        cron: str | None = None,
        slot: float | datetime | None = None,
        retry: bool = False,
        time_zone: str | None = None,
        overdue_after: Duration | None = None,
    ) -> OnceResult[Value]:
        """Run `function(held, run)` under the lock, unless any process has started this slot or a later one.

        The start is recorded in the key `once/NAME` first, so a crash can lose a run, but never repeats
        one. The result is recorded afterwards, also after an exception or a cancellation. A failure to
        record it is only logged.

        The wait for the lock ends as soon as the slot is done, and otherwise with the slot or the lock's
        `wait`, but not before 3 s. It then raises `Busy`, unless another caller is running the slot. A bare
        `slot` has no end. The wait outlasts outages.

        Args:
            function: The job. After a loss or a request to stop, it is cancelled, and has failed however
                it returns.
            per: The period in whole seconds. Periods are counted from 1970, so days start at 00:00 UTC.
            cron: The crontab expression of the scheduler that makes this call, in place of `per`. The call
                belongs to the latest scheduled time.
            slot: The scheduled time of this run, in Unix seconds or with a time zone. The default is
                this machine's wall clock, rounded down to the period. A call that is a moment early
                (at most 2.5 s) belongs to the coming period.
            retry: Start the slot again if it failed or was interrupted. The job must tolerate that.
            time_zone: An IANA name, such as `Europe/London`, to align periods or `cron` to instead of UTC.
            overdue_after: The time after a start from which the job is reported as overdue, or 0 for
                never. By default, a whole period must pass without a run.
        """
        check_function(function, may_be_async=True)
        job = self._job(trigger_of(per, cron, slot, retry, time_zone, overdue_after))
        if await job.is_skipped_early(asyncio.current_task(), enclosing()):
            return OnceResult(False, job.run)
        return await self._run_job(job, function)

    async def _run_job[Value](
        self, job: Job, function: Callable[[Locked, Run], Awaitable[Value]]
    ) -> OnceResult[Value]:
        is_complete = False
        try:
            async with self._for_job(job) as held:
                grant = held._acquisition
                try:
                    if not await job.start(grant):
                        return OnceResult(False, job.run)
                    grant.check()
                    pending = function(held, job.run)
                    # A plain function has done its work by now.
                    value = await pending if inspect.isawaitable(pending) else cast(Value, pending)
                    check_result(grant)
                except GeneratorExit:
                    raise
                except BaseException as error:
                    await job.finish(grant, error)
                    raise

                is_complete = True
                await job.finish(grant, None)
        except Lost, Busy:
            # A loss while the result is recorded does not change the result.
            if not (is_complete or job.is_skipped):
                raise
        return OnceResult(is_complete, job.run, value if is_complete else None)

    async def last_run(self) -> Run | None:
        """Return the latest run that `serve` or `once` has recorded, or `None`."""
        return await last_run(self._scopes, self._only_name())

    async def inspect(self) -> LockInfo:
        """Return the holders and waiters."""
        name = self._only_name()
        return lock_info(name, await self._scopes.call(*inspect_request(name)))

    async def check_token(self, token: int) -> bool:
        """Return whether `token` belongs to a current holder. The result is linearizable."""
        return bool((await self._check_token(token)).get("current"))

    async def token_floor(self) -> int:
        """Return the token below which all tokens of this lock are invalid for good."""
        return int((await self._check_token(1)).get("floor", 0))

    async def _check_token(self, token: int) -> Message:
        return await self._scopes.call("/v1/locks/check-token", {"name": self._only_name(), "token": token})

    def _only_name(self) -> str:
        if len(self.names) != 1:
            raise ValueError(f"this call needs exactly one lock name, got {self.names}")
        return self.names[0]

    def _job_name(self) -> str:
        name = self._only_name()
        if self._specs[0]["mode"] != "LOCK_MODE_EXCLUSIVE":
            raise ValueError(f"a job needs an exclusive lock, but {name} is shared or has permits")
        return name

    def _job(self, trigger: Message) -> Job:
        return Job(self._scopes, self._job_name(), {"trigger": trigger}, self._wait)

    def _runner(self, schedule: Message) -> Runner:
        return Runner(self._scopes, self._job_name(), schedule)

    def _for_job(self, job: Job) -> Lock:
        """Return a copy that waits only while the job's slot is due."""
        limited = copy.copy(self)
        limited._entered = []
        limited._wait = job.wait_limit()
        limited._waiting_job = job
        return limited

    def _begin(self, around: Around, blocks: bool) -> _LockAcquisition | None:
        """Return an acquisition for `try_acquire`, unless the request needs a task or has to wait."""
        needs_task = self._waiting_job is not None or self._hold_at_most is not None
        if needs_task or math.isnan(self._wait or 0) or (scope := self._scopes.ready(blocks)) is None:
            return None
        session = scope.usable_session(self._ttl)
        if session is None or len(session.abandoned) >= ABANDONED_MAX or not scope.cluster.split.is_ruled_out:
            return None
        return None if _is_crowded(session) else _LockAcquisition(self, scope, session, around)

    async def _acquire(
        self, around: Around, caller: object, for_block: bool = False, begun: _LockAcquisition | None = None
    ) -> Locked:
        """`begun` is an acquisition whose `try_acquire` has failed in a blocking caller."""

        def create(session: HolderSession) -> _LockAcquisition:
            return _LockAcquisition(self, scope, session, around)

        if begun is None:
            begun = self._begin(around, blocks=False)
            if begun is not None and await begun.try_acquire(caller, for_block, blocks=False):
                return Locked(begun)

        with self._scopes.shutdown.refusal_for(caller, enclosing()) as refusal:
            given = begun or self._waiting_job
            scope = (given and given.scope) or self._scopes.open()
            acquisition = await acquire(scope, create, self._ttl, self._wait, refusal, begun=begun)
        acquisition.hand_to(caller, around, for_block)
        return Locked(acquisition)


def _is_crowded(session: HolderSession) -> bool:
    return len(session.acquisitions) > _CROWD or bool(session.lines)


class _LockAcquisition(Acquisition):
    def __init__(self, lock: Lock, scope: Scope, session: HolderSession, around: Around) -> None:
        super().__init__(lock._scopes, session, f"lock {', '.join(lock.names)}")
        self.scope = scope
        self._lock: Lock = lock
        self._identity: Message = {}
        self._outer = around
        #: The latest request, and the seconds for which the server may hold its response.
        self._message: Message = {}
        self._wait = 0.0

    async def try_acquire(self, caller: object, for_block: bool, blocks: bool) -> bool:
        """Make the first attempt in the thread or task `caller`. Return whether that now has a valid grant.

        If not, `acquire` must continue the acquisition. With `blocks`, this never suspends.
        """
        session = self.session
        give_up = math.inf if self._lock._wait is None else self.began + self._lock._wait
        try:
            session.add(self)
            if self._predecessors(give_up):
                return False
            self._prepare(give_up)
            self._first = FirstAttempt(self.cluster, session.timeline, _ACQUIRE, self._wait > 0, blocks)

            # In this order, a closing either stops the request, or ends it at the server.
            self._left_nothing = False
            if self.loss.reason:
                return False
            if not (response := await self._first.send(self._message, "GRANTED", self._unanswered)):
                return False

            self._unanswered.pop()
            session.waiting.discard(self)
            self._record(response["grants"])

            # In this order, a report or a closing either sees the grant in use, or is seen here.
            self.hand_to(caller, self._outer, for_block)
            is_valid = self.token > session.report_revision and self.remaining
            if not is_valid or self.scope.is_ending or not self.cluster.split.is_ruled_out:
                self.hand_to(None)
                return False
            return True
        except BaseException:
            self.end_soon()
            raise

    async def request(self, give_up: float) -> list[Message]:
        job = self._lock._waiting_job
        # A nested request does not wait in the process, where a deadlock would not be detected.
        takes_turn = _is_crowded(self.session) and not self._message and not any(self._outer)
        request = self._request_in_turn(give_up) if takes_turn else self._request(give_up)
        return await (request if job is None else job.wait(self, request))

    async def _request_in_turn(self, give_up: float) -> list[Message]:
        line = self.session.lines.setdefault(self.subject, Slots(_TURNS))
        admitted = line.queue()
        try:
            await wait_any(admitted, timeout=give_up - _clock.now())
            return await self._request(give_up)
        finally:
            line.leave(admitted)
            if line.is_idle:
                self.session.lines.pop(self.subject, None)

    def _prepare(self, give_up: float) -> None:
        """Compose the first request."""
        owner = self.spare_owner or os.urandom(8).hex()
        self.spare_owner = ""
        self._identity = {"session_id": self.session.id, "owner_id": owner, "acquisition_id": self.id}

        queues = give_up > _clock.now()
        self._message = {
            **self._identity,
            "locks": self._lock._specs,
            "labels": with_identity(self._lock._labels),
            "keep_place": queues,
            "has_deadline": math.isfinite(give_up),
            "notify": queues,
        }
        if self._lock._delay is not None:
            self._message["delay_s"] = self._lock._delay

        self.session.waiting.add(self)
        has_room = len(self.session.waiting) <= _WAITING_CALLS_MAX
        # Inside another block, the request may be a deadlock, which must be reported at once.
        self._limit_wait(_FIRST_WAIT if has_room and not any(self._outer) else 0.0, give_up)

    def _limit_wait(self, wait: float, give_up: float) -> None:
        self._wait = max(min(wait, give_up - _clock.now()), 0)
        # A request that does not wait at all does not join the queue.
        self._message["wait_ms"] = max(math.ceil(self._wait * 1000), 1) if self._message["keep_place"] else 0
        if not self._wait:
            self.session.waiting.discard(self)

    async def _request(self, give_up: float) -> list[Message]:
        if not self._message:
            patience = _clock.now() + min(ATTEMPT_TIMEOUT, self.cluster.options.timeout)
            for other in self._predecessors(give_up):
                await wait_any(other.ended, timeout=patience - _clock.now())
            self._prepare(give_up)

        queues = self._message["keep_place"]
        while True:
            response = await self._send(_ACQUIRE, self._message, give_up, self._wait)
            self._limit_wait(0.0 if response else self._wait, give_up)
            if response.get("outcome") == "GRANTED":
                return list(response["grants"])
            if not response:
                continue

            if not queues or _clock.now() >= give_up:
                self._left_nothing = not queues and not self._unanswered
                within = f" within {self._lock._wait} s" if self._lock._wait else ""
                raise busy(f"{', '.join(self._lock.names)}: not free{within}", response.get("obstacle", {}))

            await self._refuse_deadlock()
            if (grant := await self._wait_for_report(give_up)) and len(self._lock.names) == 1:
                return [{**grant, "name": self._lock.names[0]}]

    def _predecessors(self, give_up: float) -> list[Acquisition]:
        """Return this client's interrupted requests and releases that could make the lock look busy."""
        if give_up - _clock.now() >= ATTEMPT_TIMEOUT:
            return []
        return [one for one in self.session.ending.copy() if one.subject == self.subject]

    async def _refuse_deadlock(self) -> None:
        names = set(self._lock.names)
        outer_owners = {
            outer._identity["owner_id"]
            for outer in self._outer
            if isinstance(outer, _LockAcquisition)
            and not outer.stopped.reason
            and not names.isdisjoint(outer._lock.names)
        }
        if not outer_owners:
            return

        for name in self._lock.names:
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                info = lock_info(name, await self.cluster.call(*inspect_request(name)))
                if info.waits_for(self._identity["owner_id"], outer_owners):
                    raise Deadlock(
                        f"acquiring lock {name} would deadlock: this thread or task already holds it,"
                        " and locks are not reentrant",
                        name=name,
                        holders=info.holders + info.revoked,
                    )

    def accept(self, grants: list[Message]) -> None:
        super().accept(grants)
        if self._lock._hold_at_most is not None:
            self.limit = _clock.now() + self._lock._hold_at_most
            self._spawn(self._enforce_limit())

    async def _enforce_limit(self) -> None:
        await _clock.sleep_until(self.limit)
        self.loss.set(HELD_TOO_LONG)
        log.warning("%s is lost: %s", self.subject, HELD_TOO_LONG)

        # The server takes the end for a release, so the lock delay has to pass here.
        await asyncio.sleep(STOP_GRACE)
        while self.session.remaining:
            with contextlib.suppress(Error):
                await asyncio.sleep(await self._lock_delay())
                self.threads.clear()
                return self.end()
            await asyncio.sleep(STOP_GRACE)

    async def _lock_delay(self) -> int:
        if self._lock._delay is not None:
            return self._lock._delay
        locks = [await self.cluster.call(*inspect_request(name)) for name in self._lock.names]
        return max(int(lock.get("policy", {}).get("delay_s", 0)) for lock in locks)

    async def release_at_once(self, caller: object, blocks: bool) -> bool:
        if caller is not self.acquirer or self.scopes.ready(blocks) is not self.scope or not self.remaining:
            return False
        if self._unanswered or self._tasks or self.threads or len(self.grants) > 1:
            return False

        # Callbacks are left to the loop, as they may need mutexes, and an exception would lose them.
        try:
            self.is_released = True
            if self.loss.mark(RELEASED):
                schedule(self.cluster.loop, self.loss.set, RELEASED)
            self.stopped.mark("stopped")
            self.session.ending.add(self)

            self._first = FirstAttempt(self.cluster, self.session.timeline, _RELEASE, False, blocks)
            if not self._on_release(await self._first.send(self._release_request(), "RELEASED", []) or {}):
                return False

            self._left_nothing = True
            self.session.remove(self)
            if self.ended.mark("ended") or self.stopped.mark("stopped"):
                schedule(self.cluster.loop, self.discard)
            return True
        except BaseException:
            self.end_soon()
            raise

    async def _release(self) -> bool:
        if len(self.grants) > 1:
            return False
        return self._on_release(await self.call(_RELEASE, self._release_request(), self._first))

    def _release_request(self) -> Message:
        return {**self._identity, "name": self._lock.names[0], "token": self.token}

    def _on_release(self, response: Message) -> bool:
        is_released = response.get("outcome") == "RELEASED"
        if is_released:
            self.spare_owner = self._identity["owner_id"]
        return is_released
