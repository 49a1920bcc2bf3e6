"""Calls the functions that the library polls: checks and ranks."""

import asyncio
import contextlib
import inspect
import queue
import sys
from collections.abc import Callable
from typing import Any

from . import _loop, _threads
from ._latch import schedule, unless

#: The queues of unused threads. A thread that ended would not return its connections to their pools.
_spare: dict[object, list[queue.Queue[Callable[[], object]]]] = {}


class Worker:
    """Makes one call at a time. Those that may block share one daemon thread."""

    def __init__(self) -> None:
        self._deliver = _threads.courier()
        self._queues: dict[object, queue.Queue[Callable[[], object]]] = {}
        #: The latest call. One in the thread, or a coroutine's cleanup, outlasts its time limit.
        self._latest: asyncio.Future[Any] | None = None

    async def call(self, function: Callable[[], Any], timeout: float) -> Any:
        """Return the awaited result of `function`. Raise `Interrupted` after `timeout` seconds."""
        return await unless(self._call(function, timeout), timeout=timeout)

    async def _call(self, function: Callable[[], Any], timeout: float) -> Any:
        loop = asyncio.get_running_loop()
        # A call of another loop, as before a fork, would never be reported as done.
        while self._latest and not self._latest.done() and self._latest.get_loop() is loop:
            await asyncio.wait({self._latest})

        result = function() if inspect.iscoroutinefunction(function) else await self._in_thread(function)
        if not inspect.isawaitable(result):
            return result
        if not _loop.can_run():
            # A coroutine may block, so it must not run on the loop that renews a blocking client's sessions.
            limited = asyncio.wait_for(result, timeout)
            return await self._in_thread(lambda: _loop.run(limited, thread="tenure-checks"))

        self._latest = asyncio.current_task()
        try:
            return await result
        except asyncio.CancelledError:
            # The coroutine's own cancellation must not end the polling.
            raise RuntimeError("cancelled") from None

    def rest(self) -> None:
        """Leave the thread to other workers once its call has returned."""

        def give_back() -> None:
            if jobs := self._queues.pop(_threads.home(), None):
                jobs.put(lambda: _spare.setdefault(_threads.home(), []).append(jobs))

        self._deliver(give_back)

    async def _in_thread(self, function: Callable[[], Any]) -> Any:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()

        def work() -> None:
            # A future rejects some exceptions, such as `StopIteration`, so they travel as its result.
            outcome: tuple[Any, Exception | None]
            try:
                outcome = function(), None
            except BaseException as error:
                outcome = None, error if isinstance(error, Exception) else RuntimeError(repr(error))

            # Django replaces a broken connection only after a request, and this thread serves none.
            with contextlib.suppress(Exception):
                sys.modules["django.db"].close_old_connections()
            schedule(loop, lambda: ended.set_result(outcome))

        self._deliver(lambda: self._queue().put(work))
        self._latest = ended
        result, error = await asyncio.shield(ended)
        if error is not None:
            raise error
        return result

    def _queue(self) -> queue.Queue[Callable[[], object]]:
        def serve() -> None:
            while True:
                jobs.get()()

        home = _threads.home()
        try:
            jobs = self._queues.get(home) or _spare[home].pop()
        except LookupError:
            jobs = queue.Queue()
            _threads.start("tenure-worker", serve)
        return self._queues.setdefault(home, jobs)
