"""Keys, values and watches for programs without asyncio."""

import copy
from collections.abc import Callable, Iterator, Sequence

from . import aio
from ._clock import Duration
from ._loop import run, run_here
from ._recipes.kv import Change, Compare, Listing, Operation, Pair, Text, TxnResult


class Kv:
    """Keys and values. With a guard, writes fail with `Stale` once the lock or term has ended."""

    def __init__(self, kv: aio.Kv) -> None:
        self._kv = copy.copy(kv)
        self._kv._call = kv._scopes.call_blocking

    def guarded(self, guard: str) -> Kv:
        """Return keys whose writes also need `guard`: the text in `TENURE_GUARD`, or a `held.guard`.

        Keys without a guard ignore that variable, which `tenure lock` and `tenure elect` set.
        """
        return Kv(self._kv.guarded(guard))

    def get(self, key: Text) -> Pair | None:
        """Return a key, or `None` if it does not exist."""
        return run_here(self._kv.get(key))

    def list(self, prefix: Text, *, limit: int = 0) -> Listing:
        """Return all keys with a prefix, in order, as of one revision, which the result carries."""
        return run_here(self._kv.list(prefix, limit=limit))

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: Duration = 0) -> int:
        """Write a key and return the revision. With `ttl`, it is deleted after so many seconds."""
        return run_here(self._kv.put(key, value, lease=lease, ttl=ttl))

    def delete(self, key: Text, *, prefix: bool = False) -> int:
        """Delete a key, or all keys with a prefix. Return the revision."""
        return run_here(self._kv.delete(key, prefix=prefix))

    def txn(
        self,
        when: Sequence[Compare] = (),
        then: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
    ) -> TxnResult:
        """Execute `then` if all conditions hold, else `otherwise`, in one revision."""
        return run_here(self._kv.txn(when, then, otherwise))

    def watch(self, key: Text, *, prefix: bool = False, revision: int = 0) -> Feed[Change]:
        """Yield each change of a key, or of all keys with a prefix, once and in order.

        Starts after `revision`, or now. Raise `Compacted` if changes were missed for good.
        """
        return Feed(lambda: self._kv.watch(key, prefix=prefix, revision=revision))


class Feed[Item](Iterator[Item]):
    """A watch or an observer. It ends when it is closed or dropped."""

    def __init__(self, create: Callable[[], aio.Feed[Item]]) -> None:
        async def start() -> aio.Feed[Item]:
            return await create()

        self._feed = run(start())

    def __next__(self) -> Item:
        try:
            return run(self._feed.__anext__(), self._feed._put_back)
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """End the iteration, also in another thread that waits for the next item."""
        run(self._feed.aclose())

    def __enter__(self) -> Feed[Item]:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()
