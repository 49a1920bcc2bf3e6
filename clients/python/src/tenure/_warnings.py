"""Warnings that must be seen even if the application has set up no log."""

import contextlib
import logging
import os
import warnings
import weakref
from collections.abc import Callable

from . import _threads
from ._callbacks import log


def warn(text: str) -> None:
    """Log a warning, or write it to standard error if the application has no log."""
    log.warning("%s", text)

    def write() -> None:
        # A daemon thread that holds the lock of `sys.stderr` would abort the interpreter's exit.
        with contextlib.suppress(OSError):
            os.write(2, f"tenure: {text}\n".encode(errors="replace"))

    if all(isinstance(handler, logging.NullHandler) for handler in log.handlers + logging.root.handlers):
        # A full pipe must not block renewals.
        with contextlib.suppress(RuntimeError):
            _threads.start_native("tenure-warning", write)


def warn_if_dropped(result: object, call: str) -> Callable[[], object]:
    """Warn if the result of a call that does nothing by itself is dropped. Return what cancels that.

    `__del__` would also run for a result that was used, and swallow the exception of a signal.
    """
    text = f"{call} has had no effect; use its result in `with` or `async with`"
    finalizer = weakref.finalize(result, warnings.warn, text, RuntimeWarning, stacklevel=2)
    finalizer.atexit = False
    return finalizer.detach
