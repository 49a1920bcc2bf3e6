"""What locks and elections share while the holder's code runs."""

import abc
import asyncio
import contextlib
import contextvars
import functools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

from .._holder.acquisition import RELEASED, Acquisition
from .._holder.session import CLOSED, Session
from .._latch import schedule
from ..errors import Lost
from .kv import Kv


class _Loss:
    def __init__(self, acquisition: Acquisition) -> None:
        self._acquisition = acquisition

    def __bool__(self) -> bool:
        return self._acquisition.should_stop()

    async def __call__(self) -> str:
        """Wait for the loss, and return its reason."""
        return await self._acquisition.notice.wait()


class Held:
    """A grant of a lock, or a term of an election. It is valid for as long as `check` succeeds."""

    def __init__(self, acquisition: Acquisition) -> None:
        self._acquisition = acquisition
        #: The fencing token. Later grants of the same name have greater tokens.
        #: docs/guides/fencing.md shows how a database uses it to reject a former holder.
        self.token = acquisition.token
        #: Proves the grant in the header `tenure-guard` of a write.
        self.guard = ",".join([grant["guard"]["text"] for grant in acquisition.grants])
        self.session: Session = acquisition.session
        self.loss = acquisition.notice

    @functools.cached_property
    def kv(self) -> Kv:
        """Keys and values, whose writes fail with `Stale` once the grant has ended."""
        compares = [grant["guard"]["compare"] for grant in self._acquisition.grants]
        return Kv(self._acquisition.scopes, compares, self.session.timeline)

    @property
    def remaining(self) -> float:
        """Seconds for which the grant may still be relied on: the time limit for a step with effects."""
        return self._acquisition.remaining

    def check(self) -> None:
        """Raise `Lost` after a loss or a request to stop. Sends nothing, so call it before each such step."""
        self._acquisition.check_stop_request()

    @property
    def lost(self) -> _Loss:
        """True after a loss or a request to stop. `await held.lost()` waits for that."""
        return _Loss(self._acquisition)

    async def to_thread[Value](self, function: Callable[..., Value], /, *args: Any, **kwargs: Any) -> Value:
        """Call a blocking function like `asyncio.to_thread`, and keep the grant until it has returned.

        A thread cannot be interrupted, so a cancellation takes effect only then. The function should call
        `check` between its steps: after a loss or `hold_at_most`, a successor waits only for a limited time.
        Raise `Lost` instead of starting the function if the grant has ended.
        """
        acquisition = self._acquisition
        cancellation: asyncio.CancelledError | None = None

        def call() -> Value:
            # The call may have waited for a free thread.
            if cancellation is not None:
                raise RuntimeError("the function was not started")
            acquisition.check()
            try:
                return function(*args, **kwargs)
            except StopIteration as error:
                # A future rejects this exception, and would never be done.
                raise RuntimeError("the function raised StopIteration") from error

        thread = asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, call)
        acquisition.threads.add(thread)
        thread.add_done_callback(acquisition.threads.discard)

        while not thread.done():
            # Without a shield, anyio would repeat its cancellation in every iteration of the loop.
            anyio = cancellation and sys.modules.get("anyio")
            try:
                with anyio.CancelScope(shield=True) if anyio else contextlib.nullcontext():
                    await asyncio.wait([thread])
            except asyncio.CancelledError as error:
                cancellation = error

        if cancellation is not None:
            raise cancellation from thread.exception()
        return thread.result()


class _Link:
    """A place in the chain of blocks around running code, innermost first.

    Tasks and timers keep copies of a context, so a link is only a key of `_active`, and keeps no block alive.
    """

    def __init__(self, outer: _Link | None) -> None:
        self.outer = outer
        #: The number of links that may be added before the chain is cleared of blocks that have ended.
        self.room: int = 0
        if outer is not None:
            outer.room = outer.room or sum(1 for _ in _walk(outer))
            self.room = max(outer.room - 1, 0)


_innermost: contextvars.ContextVar[_Link | None] = contextvars.ContextVar("tenure", default=None)
_active: dict[_Link, Block] = {}


def _first_active(link: _Link | None) -> _Link | None:
    while link is not None and link not in _active:
        link = link.outer
    return link


def _walk(link: _Link | None) -> Iterator[Block]:
    """Yield the running blocks from `link` outwards, and take the others out of the chain."""
    while link is not None:
        if (block := _active.get(link)) is not None:
            yield block
        link.outer = _first_active(link.outer)
        link = link.outer


class Block:
    """A running `with` block."""

    def __init__(self, acquisition: Acquisition, handle: object) -> None:
        self.acquisition = acquisition
        self.handle = handle
        self.link = _Link(_first_active(_innermost.get()))

    def enter(self, entered: list[Block]) -> None:
        """Add the block to those around the caller, and to those that have `entered` its object."""
        entered.append(self)
        _active[self.link] = self
        _innermost.set(self.link)

    def forget(self, entered: list[Block]) -> None:
        """Undo as much of `enter` as has been done."""
        _active.pop(self.link, None)
        if self in entered:
            entered.remove(self)

    def leave(self, error: BaseException | None) -> None:
        """End the block. Unless it has failed, raise `Lost` after a loss, or if it has seen the closing."""
        if error is not None:
            self.acquisition.on_error(error)
        elif not self.acquisition.is_released:
            self.acquisition.check()
            # The block may have returned early.
            if self.acquisition.notice.was_seen and self.acquisition.stop_request.reason == CLOSED:
                raise Lost(CLOSED)


class _TaskBlock(Block):
    """An `async with` block, which a loss or a request to stop cancels, as `asyncio.timeout` does."""

    def __init__(self, acquisition: Acquisition, handle: object) -> None:
        super().__init__(acquisition, handle)
        self._task = cast("asyncio.Task[Any]", acquisition.runner)
        self._earlier_cancellations = self._task.cancelling() if self._task else 0
        self._was_cancelled = False
        self._unsubscribe = acquisition.stop_request.on_set(
            lambda _: schedule(acquisition.cluster.loop, self._cancel)
        )

    def _cancel(self) -> None:
        released_itself = self.acquisition.is_released and not self.acquisition.is_running
        if self.link in _active and not released_itself:
            self.acquisition.notice.was_seen = True
            self._was_cancelled = self._task.cancel()

    def leave(self, error: BaseException | None) -> None:
        self._unsubscribe()

        is_only_cause = self._was_cancelled
        if self._was_cancelled:
            is_only_cause = self._task.uncancel() <= self._earlier_cancellations

        super().leave(error)
        if is_only_cause and isinstance(error, asyncio.CancelledError):
            self.acquisition.check_stop_request()


class _Around:
    """The grants of the blocks around some code, innermost first. Only iterating visits them."""

    def __init__(self, runner: object) -> None:
        self._link = _innermost.get()
        self._runner = runner

    def __iter__(self) -> Iterator[Acquisition]:
        for block in _walk(self._link):
            one = block.acquisition
            if self._runner in (None, one.runner) and one.is_running and not one.session.is_inherited:
                yield one


def enclosing(runner: object = None) -> Iterable[Acquisition]:
    """Return the grants of the blocks around the caller.

    With the calling thread or task as `runner`, return only those that it cannot release while it waits.
    """
    return _Around(runner)


def innermost[Handle](kind: type[Handle]) -> Handle:
    """Return the handle of the innermost block of this kind."""
    for block in _walk(_innermost.get()):
        if isinstance(block.handle, kind):
            return block.handle
    raise LookupError("no lock or term is held here; use tenure.aio.current() in coroutines")


def find_block(entered: list[Block], runner: object, began: Block | None = None) -> Block | None:
    """Return the ending block, of all that have entered one object. A statement passes the one it `began`."""
    if began in entered:
        return began
    if not entered:
        return None

    own = [block for block in entered.copy() if block.acquisition.runner is runner]
    if began is not None:
        # The statement's body has called `__exit__` itself, and may have entered again.
        return next((block for block in own if block.acquisition.token > began.acquisition.token), None)

    if len(own) == 1:
        return own[0]

    around = [block for block in _walk(_innermost.get()) if block in entered][::-1]
    # Frameworks may enter a block in one thread or task and leave it in another.
    found = [block for block in around if block in own] or own or around
    if not found and len(entered) != 1:
        raise RuntimeError("cannot tell which grant to release; leave the block where it was entered")

    return (found or entered)[-1]


class Holding[Grant: Held](abc.ABC):
    """Holds a grant during an `async with` block. Each task that enters gets a grant of its own."""

    def __init__(self) -> None:
        self._entered: list[Block] = []

    @abc.abstractmethod
    async def _acquire(self, around: Iterable[Acquisition], caller: object, for_block: bool = False) -> Grant:
        """Wait for a grant for the thread or task `caller`, inside the blocks of the grants `around`."""

    async def __aenter__(self) -> Grant:
        task = asyncio.current_task()
        held = await self._acquire(enclosing(task), task, for_block=True)
        _TaskBlock(held._acquisition, held).enter(self._entered)
        return held

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        block = find_block(self._entered, asyncio.current_task())
        if block is None:
            return

        try:
            block.forget(self._entered)
            block.leave(error)
        finally:
            await block.acquisition.release(RELEASED, block.acquisition.runner)
