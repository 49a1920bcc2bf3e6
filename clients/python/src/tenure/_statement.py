"""Ends the grant of a `with` statement even if a signal handler raises an exception in the library.

Such an exception can arrive at the last instruction of `__enter__` or the first of `__exit__`, where no
`try` covers it. But a statement looks up `__exit__` before it enters, and drops the result when it ends,
however it ends. Each statement therefore gets a callable of its own, which a weak reference watches.
"""

import functools
import opcode
import sys
import weakref
from collections.abc import Awaitable, Callable
from types import FrameType, MethodType
from typing import Any

from ._holder.acquisition import Acquisition
from ._recipes.held import Block, Held

#: The instruction by which CPython looks up `__exit__`.
_WITH = opcode.opmap.get("LOAD_SPECIAL")


class Entry:
    """One use of a lock or candidacy by blocking code, which can be abandoned at any point."""

    def __init__(self, entered: list[Block]) -> None:
        self.block: Block | None = None
        self._entered = entered
        self.acquisition: Acquisition | None = None
        self._is_abandoned = False

    async def acquire(self, request: Callable[[], Awaitable[Held]]) -> Held:
        """Wait for the grant and record it, on the loop, whose thread runs no signal handlers."""
        held = await request()
        self.acquisition = held._acquisition
        if self._is_abandoned:
            self.acquisition.end()
        return held

    def abandon(self) -> None:
        """Undo whatever has been done, without waiting. No code may run under the grant any more."""
        self._is_abandoned = True
        if self.acquisition is not None:
            self.acquisition.end_soon()
        if self.block is not None:
            self.block.forget(self._entered)


#: The statements that have not been left in the regular way.
_watched: dict[Entry, weakref.ref[Any]] = {}
#: The statements that are about to call `__enter__`, by the ID of their frame.
_starting: dict[int, Entry] = {}


def entry_for(caller: FrameType | None, entered: list[Block]) -> Entry:
    """Return the entry of the statement that calls `__enter__`, or a new one for a direct call."""
    entry = _starting.pop(id(caller), None)
    return entry if entry is not None and entry._entered is entered else Entry(entered)


def unwatch(entry: Entry) -> None:
    """Stop watching a statement, as Python ignores the exception of a signal in a weakref callback."""
    _watched.pop(entry, None)


class WatchedExit:
    """Decorates `__exit__`, which then receives the `entry` of the statement that calls it."""

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, holding: Any, _owner: object = None) -> Callable[..., None]:
        if holding is None:
            return self._method
        caller = sys._getframe().f_back
        if caller is None or not _is_at_with(caller):
            # Other code may drop the method while its block still runs.
            return MethodType(self._method, holding)

        entry = Entry(holding._entered)
        # No traceback may keep it alive: a partial has no frame, and `finally` removes it from this one.
        leave = functools.partial(self._method, holding, entry=entry)
        try:
            _watched[entry] = weakref.ref(leave, functools.partial(_on_dropped, entry, id(caller)))
            _starting[id(caller)] = entry
            return leave
        finally:
            del leave


def _is_at_with(frame: FrameType) -> bool:
    return frame.f_code.co_code[frame.f_lasti] == _WITH


def _on_dropped(entry: Entry, frame_id: int, _reference: object) -> None:
    # If another frame dropped it, the garbage collector is about to resume a generator inside the block.
    if id(sys._getframe().f_back) == frame_id:
        entry.abandon()

    unwatch(entry)
    if _starting.get(frame_id) is entry:
        del _starting[frame_id]
