"""Threads of the operating system, also when gevent has replaced `threading` with greenlets."""

import importlib
import math
import os
import select
import sys
import threading
import types
import weakref
from collections.abc import Callable
from typing import Any

Courier = Callable[[Callable[[], object]], object]

#: One active watcher per gevent hub. Without it, a hub takes waiting for another thread for a deadlock.
_watchers: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
#: Seconds after which a wait lets the handlers of signals run.
_SIGNAL_DELAY_MAX = 1.0


def _is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def can_poll() -> bool:
    """Return whether a caller may block in `poll`: not on Windows, and not under gevent or eventlet."""
    return isinstance(getattr(select, "poll", None), types.BuiltinFunctionType) and not _is_patched()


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


def wait_in_steps(wait: Callable[[float], bool], timeout: float | None) -> bool:
    """Call `wait` with short time limits until it succeeds. Return false if `timeout` seconds pass first.

    Any thread can receive a signal, especially one that starts a process. Python runs the handler in the
    main thread, but does not wake it for that.
    """
    # Reads no clock, because an application's tests may have frozen it.
    left = math.inf if timeout is None else max(timeout, 0)
    while not wait(min(left, _SIGNAL_DELAY_MAX)):
        left -= _SIGNAL_DELAY_MAX
        if left <= 0:
            return False
    return True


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


def home() -> object:
    """Return what the caller's threads depend on: the process and, under gevent, the hub."""
    return os.getpid(), sys.modules["gevent"].get_hub() if _is_patched() else None
