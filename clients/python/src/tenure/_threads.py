"""Threads of the operating system, also when gevent has replaced `threading` with greenlets."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import sys
import threading
import weakref
from typing import Any, Callable

Courier = Callable[[Callable[[], object]], object]

#: One active watcher per gevent hub. Without it, a hub takes waiting for another thread for a deadlock.
_watchers: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


def _is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def is_in_hub() -> bool:
    """Return whether the caller runs in gevent's hub, as a signal handler does, and so cannot wait."""
    return _is_patched() and sys.modules["gevent"].getcurrent() is sys.modules["gevent"].get_hub()


def original(module: str, name: str) -> Any:
    """Return an attribute of a standard module as it was before gevent's patching."""
    if _is_patched():
        return sys.modules["gevent.monkey"].get_original(module, name)
    return getattr(importlib.import_module(module), name)


def start_native(name: str, function: Callable[[], object]) -> None:
    """Run `function` in a daemon thread that is not a greenlet."""
    if _is_patched():
        original("_thread", "start_new_thread")(function, ())
    else:
        start(name, function)


def start(name: str, function: Callable[[], object]) -> None:
    """Run `function` in a daemon thread of the kind that the application uses."""
    threading.Thread(target=function, name=name, daemon=True).start()


def courier() -> Courier:
    """Return a function by which other threads run code that uses the caller's `threading` objects."""
    if not _is_patched():
        return lambda function: function()

    gevent = sys.modules["gevent"]
    hub = gevent.get_hub()
    if hub not in _watchers:
        _watchers[hub] = hub.loop.async_()
        _watchers[hub].start(lambda: None)
    return lambda function: hub.loop.run_callback_threadsafe(gevent.spawn, function)


def call(name: str, function: Callable[[], Any], deliver: Courier) -> asyncio.Future[Any]:
    """Call a function that may block, in a thread that does not outlive the program."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[Any] = loop.create_future()

    def finish(result: Any, error: Exception | None) -> None:
        if ended.cancelled():
            return
        if error is None:
            ended.set_result(result)
        else:
            ended.set_exception(error)

    def work() -> None:
        result = None
        failure: Exception | None = None
        try:
            result = function()
        except StopIteration:
            # A future rejects this exception, and would never be done.
            failure = RuntimeError("the function raised StopIteration")
        except Exception as error:
            failure = error
        # Nobody waits for it after the loop's end.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(finish, result, failure)

    try:
        deliver(lambda: start(name, work))
    except RuntimeError as error:
        ended.set_exception(error)
    return ended
