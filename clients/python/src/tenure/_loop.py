"""The event loop on which `tenure.Client` works, in a thread of its own."""

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any, cast

from . import _threads
from ._latch import Latch
from .errors import Error

_THREAD = "tenure"

#: By process and thread. Inherited loops share kernel objects with the parent, so they are never closed.
_loops: dict[tuple[int, str], asyncio.AbstractEventLoop] = {}
#: The running loop cannot identify its thread: under eventlet, all green threads see it.
_thread_ids: dict[tuple[int, str], int] = {}
#: Set when the interpreter exits.
exiting = Latch()


def is_started() -> bool:
    """Return whether this process has a loop."""
    return (os.getpid(), _THREAD) in _loops


def can_run() -> bool:
    """Return whether the caller can wait for the loop, whose thread stops during finalization."""
    return not sys.is_finalizing() and _thread_ids.get((os.getpid(), _THREAD)) != threading.get_ident()


def shared() -> asyncio.AbstractEventLoop | None:
    """Return the loop if it has started, and other threads may use its connections."""
    return _loops.get((os.getpid(), _THREAD)) if _threads.can_poll() else None


def _current(thread: str) -> asyncio.AbstractEventLoop:
    key = (os.getpid(), thread)
    if key not in _loops:
        # Bypasses the application's event loop policy, whose loops may not survive a fork.
        loop = asyncio.SelectorEventLoop(_threads.original("selectors", "DefaultSelector")())
        _threads.start_native(thread, lambda: _serve(loop))
        if _loops.setdefault(key, loop) is loop:
            loop.call_soon_threadsafe(lambda: _thread_ids.setdefault(key, threading.get_ident()))
        else:
            loop.call_soon_threadsafe(loop.stop)
    return _loops[key]


def _serve(loop: asyncio.AbstractEventLoop) -> None:
    loop.run_forever()
    loop.close()


def run[Result](
    work: Coroutine[Any, Any, Result],
    undo: Callable[[Result], object] | None = None,
    thread: str = _THREAD,
    timeout: float | None = None,
) -> Result:
    """Run a coroutine on the loop and wait for its result.

    If the wait is interrupted, for example by a signal, cancel the coroutine. If it succeeds all the
    same, pass its result to `undo`, on the loop. After `timeout` seconds, raise `TimeoutError`.
    """
    if not can_run():
        work.close()
        raise RuntimeError("cannot call the blocking client from its own thread or after exit")

    loop = _current(thread)
    tasks: list[asyncio.Task[None]] = []
    outcome: asyncio.Future[Result] = loop.create_future()
    deliver = _threads.courier()
    pending = threading.Lock()
    pending.acquire()

    def start() -> None:
        tasks.append(loop.create_task(complete()))

    async def complete() -> None:
        # A done callback would cost one more iteration of the loop.
        try:
            outcome.set_result(await work)
        except asyncio.CancelledError:
            outcome.cancel()
        except GeneratorExit:
            raise
        except BaseException as error:
            outcome.set_exception(error)

        # The caller must not free the task: asyncio's weakref callback would swallow a signal's exception.
        tasks.clear()
        deliver(pending.release)

    def discard(_outcome: object) -> None:
        if not outcome.cancelled() and outcome.exception() is None and undo is not None:
            undo(outcome.result())

    def abandon() -> None:
        outcome.add_done_callback(discard)
        for task in tasks:
            # After the task's first step, in which a release starts its background work.
            loop.call_soon(task.cancel)

    try:
        loop.call_soon_threadsafe(start)
        if timeout == 0 or not _threads.wait_in_steps(lambda step: pending.acquire(timeout=step), timeout):
            raise TimeoutError
        if outcome.exception() is None:
            return outcome.result()
    except BaseException:
        loop.call_soon_threadsafe(abandon)
        raise

    if isinstance(outcome.exception(), Error):
        end_daemon_at_exit()
    return outcome.result()


def run_here[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine that never suspends in the calling thread."""
    try:
        work.send(None)
    except StopIteration as end:
        return cast(Result, end.value)
    raise RuntimeError(f"{work!r} has suspended outside an event loop")


def end_daemon_at_exit() -> None:
    """End a daemon thread without a traceback if its error only means that the program exits."""
    if exiting.reason and threading.current_thread().daemon:
        raise SystemExit


def call[Result](function: Callable[[], Result]) -> Result:
    """Call a function on the loop and wait for its result."""

    async def work() -> Result:
        return function()

    return run(work())
