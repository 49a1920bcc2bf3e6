"""Limits the number of concurrent calls.

Unlike with `asyncio.Semaphore`, a place in the queue is a latch, so a caller can wait for it and for
other latches at once, without a task or a cancellation.
"""

from collections import OrderedDict

from .._latch import Latch


class Slots:
    """Admits a limited number of callers at a time, in the order of their arrival."""

    def __init__(self, count: int) -> None:
        self._count = count
        #: A set instead of a counter, so that an interrupted caller can leave twice.
        self._holders: set[object] = set()
        self._waiting: OrderedDict[Latch, None] = OrderedDict()

    @property
    def is_idle(self) -> bool:
        """Whether nobody has a slot."""
        return not self._holders

    def queue(self) -> Latch:
        """Return a latch that is set once the caller has a slot. It must be passed to `leave`."""
        admitted = Latch()
        self._waiting[admitted] = None
        self.admit()
        return admitted

    def leave(self, admitted: Latch) -> None:
        """Give up the slot or the place."""
        self._waiting.pop(admitted, None)
        self._holders.discard(admitted)
        self.admit()

    def try_enter(self, holder: object) -> bool:
        """Return whether `holder` gets a slot at once, from any thread. `vacate` must follow in any case."""
        self._holders.add(holder)
        return not self._waiting and len(self._holders) <= self._count

    def vacate(self, holder: object) -> bool:
        """Give up a slot, from any thread. Return whether the event loop must call `admit`."""
        self._holders.discard(holder)
        return bool(self._waiting)

    def admit(self) -> None:
        """Pass the free slots on."""
        while self._waiting and len(self._holders) < self._count:
            admitted = next(iter(self._waiting))
            # In this order, `try_enter` sees the caller in one place at least.
            self._holders.add(admitted)
            del self._waiting[admitted]
            admitted.set("admitted")
