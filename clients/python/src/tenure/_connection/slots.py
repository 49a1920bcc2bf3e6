"""Limits the number of concurrent calls.

Unlike with `asyncio.Semaphore`, a place in the queue is a latch, so a caller can wait for it and for
other latches at once, without a task or a cancellation.
"""

from collections import OrderedDict

from .._latch import Latch

_AT_ONCE = Latch()
_AT_ONCE.set("admitted")


class Slots:
    """Admits a limited number of callers at a time, in the order of their arrival."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: OrderedDict[Latch, None] = OrderedDict()

    def queue(self) -> Latch:
        """Return a latch that is set once the caller has a slot. It must be passed to `leave`."""
        if self._free:
            self._free -= 1
            return _AT_ONCE

        admitted = Latch()
        self._waiting[admitted] = None
        return admitted

    def leave(self, admitted: Latch) -> None:
        """Give up the slot or the place."""
        if not admitted.reason:
            del self._waiting[admitted]
        elif self._waiting:
            self._waiting.popitem(last=False)[0].set("admitted")
        else:
            self._free += 1
