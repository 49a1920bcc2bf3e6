"""Keys and values. Works with every etcd v3 server."""

import contextlib
import functools
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from .._clock import Duration, whole_seconds
from .._connection.backoff import despite_outage
from .._connection.cluster import Cluster
from .._connection.options import ATTEMPT_TIMEOUT
from .._connection.responses import Message, revision_of
from .._connection.timeline import Timeline
from .._holder.scope import Scopes
from ..errors import ClusterChanged, Compacted, Stale
from .feed import Feed, Sink
from .guard import parse_guard

#: Keys and values are bytes. Text stands for its UTF-8 form.
Text = str | bytes
#: Limits of one page of a list. The size of the values is estimated from the previous page.
_PAGE_KEYS = 1_000
_PAGE_BYTES = 4 << 20
_FIRST_PAGE_KEYS = 100
#: How often a list starts again after its revision was compacted.
_LIST_RESTARTS = 3
#: Seconds of silence after which a watch checks its connection.
_WATCH_SILENCE = 6.0


@dataclass(frozen=True)
class Pair:
    """A key with its value."""

    key: bytes
    value: bytes
    #: Revision of the last change.
    revision: int
    #: Revision at which the key was created.
    created: int
    #: Number of changes since then.
    version: int
    #: ID of the key's lease, or 0.
    lease: int

    @property
    def text(self) -> str:
        """The value as text."""
        return self.value.decode()


class Listing(list[Pair]):
    """The keys of one revision."""

    #: Pass it to `watch` to receive every later change.
    revision = 0


@dataclass(frozen=True)
class Change:
    """One change of a key."""

    #: The new state. Of a deleted key, only the key and the revision are known.
    pair: Pair
    is_deleted: bool

    @property
    def key(self) -> bytes:
        """The key."""
        return self.pair.key


@dataclass(frozen=True)
class Compare:
    """A condition of a transaction, made with `Key`."""

    message: Message


class Key:
    """A key in a condition of a transaction, such as `Key("a").value == "1"`."""

    def __init__(self, key: Text) -> None:
        self.value = _Field(key, "VALUE", "value")
        #: Number of changes since the key was created; 0: there is no such key.
        self.version = _Field(key, "VERSION", "version")
        self.created = _Field(key, "CREATE", "create_revision")
        self.revision = _Field(key, "MOD", "mod_revision")
        self.lease = _Field(key, "LEASE", "lease")


class _Field:
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: Text, target: str, name: str) -> None:
        self._key, self._target, self._name = key, target, name

    def _compare(self, result: str, value: object) -> Compare:
        encoded = encode(value) if isinstance(value, (str, bytes)) else value
        return Compare(
            {"key": encode(self._key), "target": self._target, "result": result, self._name: encoded}
        )

    def __eq__(self, value: object) -> Compare:  # type: ignore[override]
        return self._compare("EQUAL", value)

    def __ne__(self, value: object) -> Compare:  # type: ignore[override]
        return self._compare("NOT_EQUAL", value)

    def __gt__(self, value: object) -> Compare:
        return self._compare("GREATER", value)

    def __lt__(self, value: object) -> Compare:
        return self._compare("LESS", value)


@dataclass(frozen=True)
class Put:
    """Writes a key in a transaction."""

    key: Text
    value: Text
    lease: int = 0

    def message(self) -> Message:
        return {"request_put": {"key": encode(self.key), "value": encode(self.value), "lease": self.lease}}


@dataclass(frozen=True)
class Delete:
    """Deletes a key, or all keys with a prefix, in a transaction."""

    key: Text
    prefix: bool = False

    def message(self) -> Message:
        return {"request_delete_range": _range(self.key, self.prefix)}


@dataclass(frozen=True)
class Get:
    """Reads a key, or all keys with a prefix, in a transaction."""

    key: Text
    prefix: bool = False

    def message(self) -> Message:
        return {"request_range": _range(self.key, self.prefix)}


Operation = Put | Delete | Get


@dataclass(frozen=True)
class TxnResult:
    """The result of a transaction."""

    #: The conditions held, so `then` was executed.
    succeeded: bool
    revision: int
    #: Of each `Get`, in order, the pairs that it found.
    found: list[list[Pair]]


class Kv:
    """Keys and values. With a guard, writes fail with `Stale` once the lock or term has ended."""

    def __init__(
        self, scopes: Scopes, compares: Sequence[Message] = (), timeline: Timeline | None = None
    ) -> None:
        self._scopes = scopes
        self._call = scopes.call
        self._compares = list(compares)
        #: The only timeline in which the guard can hold.
        self._timeline = timeline

    def guarded(self, guard: str) -> Kv:
        """Return keys whose writes also need `guard`: the text in `TENURE_GUARD`, or a `held.guard`.

        Keys without a guard ignore that variable, which `tenure lock` and `tenure elect` set.
        """
        return Kv(self._scopes, self._compares + parse_guard(guard), self._timeline)

    async def get(self, key: Text) -> Pair | None:
        """Return a key, or `None` if it does not exist."""
        found = await self._call("/v3/kv/range", {"key": encode(key)})
        return _pair(found["kvs"][0]) if found.get("kvs") else None

    async def list(self, prefix: Text, *, limit: int = 0) -> Listing:
        """Return all keys with a prefix, in order, as of one revision, which the result carries."""
        limit = max(limit, 0)
        for _ in range(_LIST_RESTARTS):
            with contextlib.suppress(Compacted, ClusterChanged, Stale):
                return await self._list(prefix, limit)
        return await self._list(prefix, limit)

    async def _list(self, prefix: Text, limit: int) -> Listing:
        request = _range(prefix, True)
        pairs = Listing()
        size = _FIRST_PAGE_KEYS
        timeline = self._scopes.pin.timeline
        while True:
            request["limit"] = min(size, limit - len(pairs)) if limit else size
            response = await self._call("/v3/kv/range", request, timeline=timeline)
            page = [_pair(kv) for kv in response.get("kvs", [])]
            pairs.extend(page)
            # The headers of later pages have the current revision, not the requested one.
            pairs.revision = pairs.revision or revision_of(response)
            if not response.get("more") or len(pairs) == limit:
                return pairs

            request.update(key=encode(pairs[-1].key + b"\0"), revision=pairs.revision)
            page_bytes = sum(len(pair.key) + len(pair.value) for pair in page)
            size = max(min(_PAGE_KEYS, _PAGE_BYTES * len(page) // page_bytes), 1)

    async def put(self, key: Text, value: Text, *, lease: int = 0, ttl: Duration = 0) -> int:
        """Write a key and return the revision. With `ttl`, it is deleted after so many seconds."""
        if ttl:
            # A retry can leave an empty lease behind, which expires.
            granted = await self._call("/v3/lease/grant", {"TTL": whole_seconds("ttl", ttl)})
            lease = int(granted["ID"])
        request = {"key": encode(key), "value": encode(value), "lease": lease}
        return await self._write("/v3/kv/put", request, Put(key, value, lease))

    async def delete(self, key: Text, *, prefix: bool = False) -> int:
        """Delete a key, or all keys with a prefix. Return the revision."""
        return await self._write("/v3/kv/deleterange", _range(key, prefix), Delete(key, prefix))

    async def txn(
        self,
        when: Sequence[Compare] = (),
        then: Sequence[Operation] = (),
        otherwise: Sequence[Operation] = (),
    ) -> TxnResult:
        """Execute `then` if all conditions hold, else `otherwise`, in one revision."""
        request = {
            "compare": [compare.message for compare in when],
            "success": [operation.message() for operation in then],
            "failure": [operation.message() for operation in otherwise],
        }
        if self._compares:
            # Nested, because a guard that does not hold must not lead to `otherwise`.
            done = await self._guarded({"request_txn": request})
            inner = done["responses"][0]["response_txn"]
            return txn_result(inner, int(done["header"]["revision"]))
        is_read = all(isinstance(operation, Get) for operation in [*then, *otherwise])
        done = await self._call("/v3/kv/txn", request, repeat=is_read)
        return txn_result(done, int(done["header"]["revision"]))

    def watch(self, key: Text, *, prefix: bool = False, revision: int = 0) -> Feed[Change]:
        """Yield each change of a key, or of all keys with a prefix, once and in order.

        Starts after `revision`, or before this event loop's next call to the cluster; `await` the
        result to be sure that it has started. Raise `Compacted` if changes were missed for good.
        """
        return Feed(self._scopes, functools.partial(_watch, _range(key, prefix), revision))

    async def _write(self, path: str, request: Message, operation: Operation) -> int:
        if self._compares:
            return int((await self._guarded(operation.message()))["header"]["revision"])
        done = await self._call(path, request, repeat=False)
        return int(done["header"]["revision"])

    async def _guarded(self, operation: Message) -> Message:
        request = {"compare": self._compares, "success": [operation]}
        done = await self._call("/v3/kv/txn", request, repeat=False, timeline=self._timeline)
        if not done.get("succeeded"):
            raise Stale(
                "the guard does not hold: the grant has ended; stop, and acquire again before writing"
            )
        return done


async def _watch(keys: Message, after: int, cluster: Cluster, sink: Sink[Change]) -> None:
    try:
        await _watch_timeline(keys, after, cluster, sink)
    except ClusterChanged as error:
        raise Compacted(f"{error}; read the keys again", reason=error.reason) from None


async def _watch_timeline(keys: Message, after: int, cluster: Cluster, sink: Sink[Change]) -> None:
    # Reads a watched key, as the user may have no permission for any other.
    read = ("/v3/kv/range", {"key": keys["key"], "count_only": True})
    # The greatest revision that the cluster is known to have reached. `after` may be in the future.
    reached = min(after, cluster.pin.timeline.revision) if after else revision_of(await cluster.call(*read))
    create = {**keys, "start_revision": (after or reached) + 1, "progress_notify": True}
    sink.started.set("started")
    has_heartbeats = False
    # The greatest revision in a response. A member that has skipped it ends the reopened watch.
    reported = 0

    def headers() -> str:
        return f"Grpc-Metadata-Tenure-Reached: {reported}\r\n"

    async def is_idle() -> bool:
        # Without heartbeats, as with etcd, silence is normal as long as the member responds.
        return not has_heartbeats and bool(await cluster.once(*read, ATTEMPT_TIMEOUT))

    request = {"create_request": create}
    async with cluster.stream("/v3/watch", request, _WATCH_SILENCE, is_idle, headers) as messages:
        async for message in messages:
            if message.get("compact_revision"):
                raise Compacted("the changes since then were compacted; read the keys again")

            revision = revision_of(message)
            if message.get("created"):
                has_heartbeats = False
                # The member may only be lagging, which a linearizable read rules out.
                if revision < reached:
                    current = await despite_outage(lambda: cluster.call(*read), ClusterChanged)
                    if revision_of(current) < reached:
                        raise Compacted("the cluster has lost history; read the keys again")
            elif message.get("events"):
                # A message has whole revisions.
                for change in map(_change, message["events"]):
                    create["start_revision"] = change.pair.revision + 1
                    await sink.put(change)
            else:
                # Progress keeps an idle watch ahead of compactions.
                create["start_revision"] = max(create["start_revision"], revision + 1)
                has_heartbeats |= int(message.get("watch_id", 0)) == -1
            reached, reported = max(reached, revision), max(reported, revision)


def encode(text: object) -> str:
    """Return bytes as they are written in JSON."""
    if not isinstance(text, (str, bytes)):
        raise TypeError(f"keys and values must be str or bytes, got {type(text).__name__}")
    return b64encode(text.encode() if isinstance(text, str) else text).decode()


def end_of_prefix(prefix: bytes) -> bytes:
    """Return the first key after all keys with the prefix. A zero byte stands for the end of all keys."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"


def _range(key: Text, prefix: bool) -> Message:
    start = key.encode() if isinstance(key, str) else key
    if not prefix:
        return {"key": encode(start)}
    # An empty prefix starts at the smallest possible key.
    return {"key": encode(start or b"\0"), "range_end": encode(end_of_prefix(start))}


def _pair(kv: Message) -> Pair:
    return Pair(
        key=b64decode(kv.get("key", "")),
        value=b64decode(kv.get("value", "")),
        revision=int(kv.get("mod_revision", 0)),
        created=int(kv.get("create_revision", 0)),
        version=int(kv.get("version", 0)),
        lease=int(kv.get("lease", 0)),
    )


def _change(event: Message) -> Change:
    return Change(_pair(event["kv"]), event.get("type") == "DELETE")


def txn_result(done: Message, revision: int) -> TxnResult:
    """Convert the response of a transaction."""
    ranges: list[Any] = [
        part["response_range"] for part in done.get("responses", []) if "response_range" in part
    ]
    found = [[_pair(kv) for kv in part.get("kvs", [])] for part in ranges]
    return TxnResult(bool(done.get("succeeded")), revision, found)
