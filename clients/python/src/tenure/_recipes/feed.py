"""Watches and observers as asynchronous iterators that start when they are created."""

import asyncio
import os
import weakref
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import Any

from .._connection.cluster import Cluster
from .._holder.scope import Scopes, starting
from .._latch import Latch, running_loop, schedule
from ..errors import Closed, Error

#: Number of unread items at which a feed stops reading from the server.
_UNREAD_MAX = 64


class Sink[Item]:
    """The buffer between a feed and the task that fills it."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        #: Set by the task once it can miss nothing any more.
        self.started = Latch()
        self.items: deque[Item] = deque()
        self.failure: BaseException | None = None
        self.readable = asyncio.Event()
        self.writable = asyncio.Event()

    async def put(self, item: Item) -> None:
        """Add an item, and wait until there is room for another."""
        self.items.append(item)
        self.readable.set()
        while len(self.items) >= _UNREAD_MAX:
            self.writable.clear()
            await self.writable.wait()

    def finish(self, task: asyncio.Task[None]) -> None:
        """Record how the task ended."""
        self.failure = Closed() if task.cancelled() else task.exception()
        self.started.set("ended")
        self.readable.set()


class Feed[Item](AsyncGenerator[Item]):
    """A watch or an observer. It ends when it is closed or dropped.

    Cancelling a wait for the next item loses nothing. Errors are raised by the iteration.
    """

    def __init__(
        self, scopes: Scopes, produce: Callable[[Cluster, Sink[Item]], Coroutine[Any, Any, None]]
    ) -> None:
        self._scopes = scopes
        self._produce = produce
        self._sink: Sink[Item] | None = None
        self._cancel: Callable[[], object] = lambda: None
        self._is_closed = False
        if running_loop() is not None:
            self._start()

    def _start(self) -> Sink[Item]:
        if self._sink is not None:
            if self._sink.loop is not asyncio.get_running_loop():
                raise Error("this watch belongs to another process or event loop; create a new one")
            return self._sink

        scope = self._scopes.open()
        cluster = scope.cluster
        sink = self._sink = Sink()
        task = scope.follow(self._produce(cluster, sink))
        task.add_done_callback(sink.finish)
        self._cancel = cancel_when_dropped(self, task)

        starting[sink.started] = cluster
        timer = sink.loop.call_later(cluster.options.timeout, sink.started.set, "timed out")
        sink.started.on_set(lambda _: starting.pop(sink.started, None))
        sink.started.on_set(lambda _: timer.cancel())
        return sink

    def __await__(self) -> Generator[Any, None, Feed[Item]]:
        """Wait until the feed has started or failed, for at most the client's timeout."""
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Feed[Item]:
        started = self._start().started
        # The creator waits itself, so other calls need not.
        starting.pop(started, None)
        await started.wait()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.aclose()

    async def asend(self, value: None) -> Item:
        """Return the next item."""
        while not self._is_closed:
            sink = self._start()
            if sink.items:
                sink.writable.set()
                return sink.items.popleft()
            if sink.failure is not None:
                raise sink.failure
            sink.readable.clear()
            await sink.readable.wait()
        raise StopAsyncIteration

    async def athrow(self, typ: Any, val: Any = None, tb: Any = None) -> Item:
        """End the feed and raise the exception. `aclose` uses this."""
        self._is_closed = True
        self._cancel()
        raise val or typ

    def _put_back(self, item: Item) -> None:
        sink = self._start()
        sink.items.appendleft(item)
        sink.readable.set()


def cancel_when_dropped(handle: object, task: asyncio.Task[None]) -> Callable[[], object]:
    """Cancel `task` when `handle` is garbage or the result is called, except in a forked process."""
    process = os.getpid()

    def cancel() -> None:
        if os.getpid() == process and (alive := reference()) is not None:
            schedule(alive.get_loop(), alive.cancel)

    # The traceback of a failed task may refer to the handle.
    reference = weakref.ref(task)
    finalizer = weakref.finalize(handle, cancel)
    finalizer.atexit = False
    return cancel
