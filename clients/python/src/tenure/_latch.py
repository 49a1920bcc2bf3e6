"""A one-time event with a reason, and waits that such events interrupt."""

import asyncio
import contextlib
import functools
import math
from collections.abc import Callable, Coroutine
from typing import Any


class Latch:
    """An event that is set once, with a reason.

    It uses atomic operations instead of a mutex, so threads, signal handlers and forked processes
    can all use it. Its callbacks run in the thread that sets it, and must not block.
    """

    def __init__(self, follower: Latch | None = None) -> None:
        """`follower` is set together with this latch."""
        #: Empty while the latch is not set.
        self.reason = ""
        self._follower = follower
        self._reasons: list[str] = []
        self._callbacks: dict[object, Callable[[str], object]] = {}

    def set(self, reason: str) -> None:
        """Set the latch and call its callbacks. Only the first reason counts."""
        if self.mark(reason):
            if self._follower is not None:
                self._follower.set(reason)
            for key in self._callbacks.copy():
                self._fire(key)

    def mark(self, reason: str) -> bool:
        """Set the latch, but leave its callbacks to a later `set`. Return whether there are any."""
        if not self._reasons:
            self._reasons.append(reason or "no reason was given")
        # Threads that race store the same value.
        self.reason = reason = self._reasons[0]
        return (self._follower is not None and self._follower.mark(reason)) or bool(self._callbacks)

    def on_set(self, callback: Callable[[str], object]) -> Callable[[], object]:
        """Call `callback` with the reason once it is set. Return a function that unsubscribes."""
        key = object()
        self._callbacks[key] = callback
        if self.reason:
            self._fire(key)
        return lambda: self._callbacks.pop(key, None)

    def _fire(self, key: object) -> None:
        callback = self._callbacks.pop(key, None)
        if callback is not None:
            callback(self.reason)

    async def wait(self) -> str:
        """Wait for the reason."""
        await wait_any(self)
        return self.reason


class Notice(Latch):
    """A latch that records whether its reason has been read, or passed to a callback."""

    was_seen = False

    @property
    def reason(self) -> str:
        """The reason, or an empty string while the latch is not set."""
        if reason := self._reason:
            self.was_seen = True
        return reason

    @reason.setter
    def reason(self, reason: str) -> None:
        self._reason = reason


class Interrupted(Exception):
    """A latch was set, or the time limit passed, before the work had finished."""


def schedule(loop: asyncio.AbstractEventLoop, function: Callable[..., object], *args: object) -> None:
    """Call `function` on `loop`, from any thread, unless the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(function, *args)


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _wake(future: asyncio.Future[None], _reason: str = "") -> None:
    if running_loop() is not future.get_loop():
        schedule(future.get_loop(), lambda: _wake(future))
    elif not future.done():
        future.set_result(None)


async def wait_any(*latches: Latch, timeout: float = math.inf) -> bool:
    """Wait until one of the latches is set. Return false if `timeout` seconds pass first."""
    if any(latch.reason for latch in latches):
        return True

    loop = asyncio.get_running_loop()
    woken = loop.create_future()
    wake = functools.partial(_wake, woken)
    subscriptions = [latch.on_set(wake) for latch in latches]
    timer = loop.call_later(max(timeout, 0), wake) if timeout < math.inf else None
    try:
        await woken
    finally:
        for unsubscribe in subscriptions:
            unsubscribe()
        if timer is not None:
            timer.cancel()
    return any(latch.reason for latch in latches)


async def unless[Result](
    work: Coroutine[Any, Any, Result], *latches: Latch, timeout: float = math.inf
) -> Result:
    """Return the result of `work`, or cancel it and raise `Interrupted`.

    Unlike `asyncio.wait_for`, this also ends with a latch, and does not wait for the cancelled work.
    """
    done = Latch()
    task = asyncio.create_task(work)
    task.add_done_callback(ignore_error)
    task.add_done_callback(lambda _: done.set("done"))
    try:
        await wait_any(done, *latches, timeout=timeout)
        if not task.done():
            raise Interrupted
        return task.result()
    finally:
        task.cancel()


def ignore_error(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging the error of a future whose waiters may all have left."""
    if not future.cancelled():
        future.exception()
