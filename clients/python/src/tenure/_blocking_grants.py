"""Locks and elections for programs without asyncio."""

import functools
import inspect
import sys
import threading
from collections.abc import Callable
from datetime import datetime
from typing import Any, Unpack

from . import _threads, aio
from ._blocking_kv import Feed, Kv
from ._callbacks import threaded
from ._clock import Duration, to_seconds
from ._holder.acquisition import RELEASED, Acquisition, Around
from ._latch import schedule
from ._loop import call, can_run, end_daemon_at_exit, run, run_here
from ._recipes.election import Retry
from ._recipes.held import Block, Holding, enclosing, find_block, innermost
from ._recipes.once import Job, OnceResult, Run, check_function, check_result, trigger_of
from ._recipes.options import CandidateOptions
from ._recipes.runner import schedule_of
from ._statement import Entry, WatchedExit, entry_for, unwatch
from .errors import Busy, Lost


class _LostEvent(threading.Event):
    """An event that also reads the clock, as a paused process may resume before the renewal thread."""

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__()
        self._acquisition = acquisition
        deliver = _threads.courier()
        # Set by the loop's thread, as a signal handler could interrupt `wait` while it holds the mutex.
        acquisition.stop_request.on_set(
            lambda _: schedule(acquisition.cluster.loop, lambda: deliver(self.set))
        )

    def is_set(self) -> bool:
        return self._acquisition.should_stop() or super().is_set()

    def __bool__(self) -> bool:
        return self.is_set()

    def wait(self, timeout: Duration | None = None) -> bool:
        seconds = None if timeout is None else to_seconds(timeout)
        was_set = self.is_set() or _threads.wait_in_steps(super().wait, seconds)
        return self.is_set() or was_set


class Held:
    """A lock or a term that this process holds. It is valid for as long as `check` succeeds."""

    def __init__(self, held: aio.Held) -> None:
        self._held = held
        self._acquisition = held._acquisition
        #: The fencing token. Later grants of the same name have greater tokens.
        self.token = held.token
        #: Proves the grant in the header `tenure-guard` of a write.
        self.guard = held.guard

    @functools.cached_property
    def kv(self) -> Kv:
        """Keys and values, whose writes fail with `Stale` once the grant has ended."""
        return Kv(self._held.kv)

    @functools.cached_property
    def lost(self) -> _LostEvent:
        """Set after a loss or a request to stop."""
        # Created on demand, as setting it costs the loop a wakeup.
        return _LostEvent(self._acquisition)

    @property
    def remaining(self) -> float:
        """Seconds for which the grant may still be relied on: the time limit for a step with effects."""
        return self._acquisition.remaining

    def check(self) -> None:
        """Raise `Lost` after a loss or a request to stop. Sends nothing, so call it before each such step."""
        self._acquisition.check_stop_request()

    def on_lost(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with the reason once `lost` is set, in another thread."""
        self._acquisition.notice.on_set(threaded(callback))

    def _listen(self, callback: Callable[[str], object]) -> None:
        listener = threaded(callback)
        call(lambda: self._acquisition.listen(listener))


class Locked(Held):
    """A lock that is held."""

    def __init__(self, locked: aio.Locked) -> None:
        super().__init__(locked)
        #: The token of each lock, by name.
        self.tokens = locked.tokens

    def on_release_requested(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with a reason, in another thread, when another client asks for the lock."""
        self._listen(callback)

    def release(self) -> None:
        """Release this grant, and never a later one. Call it when the work has stopped, also after a loss.

        A block in another thread first gets 2 s to end.
        """
        _release(self._acquisition, threading.current_thread())


class Term(Held):
    """A term that this process leads."""

    def __init__(self, term: aio.Term) -> None:
        super().__init__(term)
        self._term = term
        #: Number of the term.
        self.epoch = term.epoch

    def on_handover(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with the successor's ID, in another thread, when a switchover asks for it.

        The leader must then resign. Without a callback, a handover is a request to stop, like a shutdown.
        """
        self._listen(callback)

    def proclaim(self, value: str) -> None:
        """Publish a new value for this leader. Raise `Stale` if the term has ended."""
        run(self._term.proclaim(value))

    def resign(self, *, failed: bool = False) -> None:
        """End the term, and record whether its work has `failed`.

        Call it when the work has stopped, also after a loss. A block in another thread first gets 2 s to end.
        """
        run(self._term._resign(failed, threading.current_thread()))


def current() -> Held:
    """Return the grant of the innermost `with` block or `locked` function around the caller."""
    return innermost(Held)


class _Holding[Grant: Held]:
    """Holds a grant during a `with` block. Each thread that enters gets a grant of its own."""

    def __init__(self, source: Holding[Any], wrap: Callable[[Any], Grant]) -> None:
        self._source = source
        self._wrap = wrap
        self._entered: list[Block] = []

    def _request(self, entry: Entry, around: Around, thread: object, for_block: bool) -> aio.Held:
        """Wait for the grant, and record it in `entry`."""
        return run(entry.acquire(lambda: self._source._acquire(around, thread, for_block)))

    def _acquire(self, for_block: Entry | None = None) -> Grant:
        end_daemon_at_exit()
        thread = threading.current_thread()
        entry = for_block or Entry(self._entered)
        try:
            granted = self._request(entry, enclosing(thread), thread, for_block is not None)
            held = self._wrap(granted)
            # This thread may have been paused since the grant was checked.
            held.check()
            if for_block:
                entry.block = Block(granted._acquisition, held)
                entry.block.enter(self._entered)
            return held
        except BaseException:
            entry.abandon()
            unwatch(entry)
            raise

    def __enter__(self) -> Grant:
        return self._acquire(entry_for(sys._getframe().f_back, self._entered))

    @WatchedExit
    def __exit__(
        self, _kind: object, error: BaseException | None, _trace: object, entry: Entry | None = None
    ) -> None:
        block = find_block(self._entered, threading.current_thread(), entry.block if entry else None)
        if block is None:
            return

        try:
            self._leave(block, error)
        except BaseException:
            block.acquisition.end_soon()
            raise
        finally:
            block.forget(self._entered)
            if entry is not None and entry.block is not None:
                unwatch(entry)

    def _leave(self, block: Block, error: BaseException | None) -> None:
        try:
            block.forget(self._entered)
            block.leave(error)
            if isinstance(error, Lost):
                end_daemon_at_exit()
        except Lost:
            end_daemon_at_exit()
            raise
        finally:
            # A suspended generator ends its block in the garbage collector, in any thread and at any time.
            grant = block.acquisition
            if can_run() and not grant.session.is_inherited:
                _release(grant, grant.runner)
            else:
                grant.end_soon()


def _release(grant: Acquisition, caller: object) -> None:
    try:
        if not run_here(grant.release_at_once(caller, blocks=True)):
            run(grant.release(RELEASED, caller))
    except BaseException:
        if grant.stopped.reason:
            grant.end_soon()
        raise


class Lock(_Holding[Locked]):
    """A lock, or several that are acquired together. Use it with `with`, or `acquire` it.

    `KeyboardInterrupt` releases the grant of a `with` statement, `locked` or `run` wherever it arrives.
    With `acquire`, `ExitStack` or asyncio, it can arrive where no cleanup runs.
    """

    def __init__(self, lock: aio.Lock) -> None:
        super().__init__(lock, Locked)
        self._lock = lock

    def _request(self, entry: Entry, around: Around, thread: object, for_block: bool) -> aio.Held:
        entry.acquisition = begun = self._lock._begin(around, blocks=True)
        if begun is not None and run_here(begun.try_acquire(thread, for_block, blocks=True)):
            return aio.Locked(begun)
        return run(entry.acquire(lambda: self._lock._acquire(around, thread, for_block, begun)))

    def acquire(self) -> Locked:
        """Wait for the lock. Raise `Busy` if it is not granted in time."""
        return self._acquire()

    def serve(
        self,
        function: Callable[[Locked, Run], object],
        *,
        cron: str,
        time_zone: str | None = None,
        start_within: Duration | None = None,
        retries: int = 0,
    ) -> None:
        """Declare a job's schedule, and run `function(held, run)` like `once` for each offered slot.

        Blocks until the client is closed or shut down, so each job needs a thread. `tenure.aio.Lock.serve`
        describes the arguments and the errors.
        """
        check_function(function, may_be_async=False)
        with self._lock._runner(schedule_of(cron, time_zone, start_within, retries)) as runner:
            while job := run(runner.next()):
                with runner.outlasting(job):
                    self._run_job(job, function)

    def once[Value](
        self,
        function: Callable[[Locked, Run], Value],
        *,
        per: Duration | None = None,
        cron: str | None = None,
        slot: float | datetime | None = None,
        retry: bool = False,
        time_zone: str | None = None,
        overdue_after: Duration | None = None,
    ) -> OnceResult[Value]:
        """Run `function(held, run)` under the lock, unless any process has started this slot or a later one.

        The arguments are those of `tenure.aio.Lock.once`. The function runs in the calling thread, and
        cannot be interrupted if the lock is lost, so it must check the grant.
        """
        check_function(function, may_be_async=False)
        job = self._lock._job(trigger_of(per, cron, slot, retry, time_zone, overdue_after))
        if run(job.is_skipped_early(threading.current_thread(), enclosing())):
            return OnceResult(False, job.run)
        return self._run_job(job, function)

    def _run_job[Value](self, job: Job, function: Callable[[Locked, Run], Value]) -> OnceResult[Value]:
        is_complete = False
        try:
            with Lock(self._lock._for_job(job)) as held:
                grant = held._acquisition
                try:
                    if not run(job.start(grant)):
                        return OnceResult(False, job.run)
                    # This thread may have been paused since the write.
                    grant.check()
                    value = call_to_completion(function, held, job.run)
                    check_result(grant)
                except BaseException as error:
                    if can_run():
                        run(job.finish(grant, error))
                    raise

                is_complete = True
                run(job.finish(grant, None))
        except Lost, Busy:
            # A loss while the result is recorded does not change the result.
            if not (is_complete or job.is_skipped):
                raise
        return OnceResult(is_complete, job.run, value if is_complete else None)

    def last_run(self) -> Run | None:
        """Return the latest run that `serve` or `once` has recorded, or `None`."""
        return run(self._lock.last_run())

    def inspect(self) -> aio.LockInfo:
        """Return the holders and waiters."""
        return run(self._lock.inspect())

    def check_token(self, token: int) -> bool:
        """Return whether `token` belongs to a current holder. The result is linearizable."""
        return run(self._lock.check_token(token))

    def token_floor(self) -> int:
        """Return the token below which all tokens of this lock are invalid for good."""
        return run(self._lock.token_floor())


class Candidacy(_Holding[Term]):
    """A candidate that stands while its `with` waits or runs."""

    def stand(self) -> Term:
        """Wait until elected. The caller must resign."""
        return self._acquire()


class Election:
    """A named election."""

    def __init__(self, election: aio.Election) -> None:
        self._election = election

    @property
    def is_leader(self) -> bool:
        """Whether a term that was won through this object is valid. Sends no request."""
        return self._election.is_leader

    def leader(self) -> aio.Leader | None:
        """Return who leads, or `None`."""
        return run(self._election.leader())

    def candidates(self) -> list[aio.Candidate]:
        """Return the waiting candidates, in the order in which they would be elected."""
        return run(self._election.candidates())

    def replicas(self) -> list[str]:
        """Return the IDs that `tenure policy election --replicas` has listed."""
        return run(self._election.replicas())

    def lead(self, value: str = "", **candidate: Unpack[CandidateOptions]) -> Candidacy:
        """Stand for election. `with` waits until elected, and resigns at the end of its body.

        After `wait` seconds, the candidate withdraws and raises `Busy`. The other arguments are those
        of `tenure.aio.Election.lead`.
        """
        return Candidacy(self._election.lead(value, **candidate), Term)

    def run(
        self,
        lead: Callable[[Term], object],
        value: str = "",
        *,
        retry_failed: bool = False,
        **candidate: Unpack[CandidateOptions],
    ) -> None:
        """Call `lead` for each term, until `stop` or the client's end. Returning from it resigns.

        The other arguments are those of `lead`. `tenure.aio.Election.run` says after which errors the
        candidate stands again. Any other exception of the function records the term as failed, and is raised
        or, with `retry_failed`, logged.
        """
        source = self._election.lead(value, **candidate)
        candidacy = Candidacy(source, Term)
        retry = call(lambda: Retry(source, retry_failed))
        while retry.begin():
            try:
                with candidacy as term:
                    retry.on_elected(term._acquisition)
                    call_to_completion(lead, term)
            except Exception as error:
                if not retry.outlasts(error):
                    raise
            run(retry.pause())

    def stop(self) -> None:
        """End all candidacies of this object for good: `run` returns, and `lead` raises `Lost`.

        A leader is asked to stop, and resigns when its block has ended. Safe in a signal handler.
        """
        self._election.stop()

    def observe(self) -> Feed[aio.Event]:
        """Yield each term and each vacancy once and in order, from the current one on.

        After a restore of the cluster, continue from its current term, whose epoch may be smaller.
        """
        return Feed(self._election.observe)


def call_to_completion(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call `function`. Raise `TypeError` if its body would run only later, without the grant."""
    result = function(*args, **kwargs)
    if inspect.iscoroutine(result):
        result.close()
    elif not inspect.isasyncgen(result):
        is_lazy = inspect.isgenerator(result) or hasattr(result, "__enter__") or hasattr(result, "__aenter__")
        inner = inspect.unwrap(function)
        if not (is_lazy and (inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner))):
            return result

    raise TypeError(
        f"{function!r} returned a {type(result).__name__}, which would run after the grant has ended;"
        " use tenure.aio, or a `with` block inside the function"
    )
