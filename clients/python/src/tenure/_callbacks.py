"""Calls the application's callbacks so that they cannot disturb renewals or each other."""

import asyncio
import contextvars
import inspect
import logging
from collections.abc import Callable

from . import _threads
from ._latch import Latch

log = logging.getLogger("tenure")
log.addHandler(logging.NullHandler())

#: The event loop keeps only weak references to tasks.
_running: set[asyncio.Task[None]] = set()


def on_loop(callback: Callable[..., object], *args: object) -> None:
    """Call `callback` in a task of its own, and await its result if that is awaitable."""

    async def call() -> None:
        try:
            result = callback(*args)
            if inspect.isawaitable(result):
                await result
        except Exception:
            log.exception("callback %r failed", callback)

    task = contextvars.Context().run(asyncio.get_running_loop().create_task, call())
    _running.add(task)
    task.add_done_callback(_running.discard)


def threaded(callback: Callable[..., object]) -> Callable[..., None]:
    """Return a function that calls `callback` in a new thread, after its earlier calls have returned."""
    deliver = _threads.courier()
    latest = Latch()
    latest.set("never called")

    def call(args: tuple[object, ...], done: Latch) -> None:
        try:
            result = callback(*args)
            if inspect.isawaitable(result):
                asyncio.run(asyncio.wait_for(result, None))
        except Exception:
            log.exception("callback %r failed", callback)
        finally:
            done.set("returned")

    def start(args: tuple[object, ...], done: Latch) -> None:
        try:
            _threads.start("tenure-callback", lambda: call(args, done))
        except RuntimeError as error:
            log.error("cannot start a thread for callback %r: %s", callback, error)
            done.set("skipped")

    def enqueue(*args: object) -> None:
        nonlocal latest
        previous = latest
        latest = done = Latch()
        previous.on_set(lambda _: deliver(lambda: start(args, done)))

    return enqueue
