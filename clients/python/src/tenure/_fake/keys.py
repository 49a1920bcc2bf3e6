"""Keys, transactions and watches of the fake server."""

from base64 import b64decode, b64encode
from collections.abc import AsyncGenerator, Callable
from typing import Any

from .._connection.responses import Message
from .._latch import Latch


class Refusal(Exception):
    """An error response."""

    def __init__(self, code: int, text: str, reason: str = "") -> None:
        super().__init__(text)
        self.code, self.reason = code, reason


class Keys:
    """The store on which the other services build."""

    def __init__(self) -> None:
        self._revision = 1
        self._keys: dict[bytes, Message] = {}
        self._events: list[Message] = []
        #: TTL and time of expiry, by lease ID.
        self._sessions: dict[int, tuple[float, float]] = {}
        self._changed = Latch()

    def _notify(self) -> None:
        """Wake whoever waits for a change."""
        self._changed.set("changed")
        self._changed = Latch()

    def _select(self, request: Message) -> list[bytes]:
        return sorted(key for key in self._keys if _lies_in(key, request))

    def _apply(self, change: Callable[[int], None]) -> None:
        """Make one revision of whatever `change` writes."""
        before = len(self._events)
        change(self._revision + 1)
        if len(self._events) > before:
            self._revision += 1
        self._notify()

    def _write(self, key: bytes, value: str, lease: int, revision: int) -> None:
        known = self._keys.get(key)
        self._keys[key] = pair = {
            "key": b64encode(key).decode(),
            "value": value,
            "create_revision": known["create_revision"] if known else str(revision),
            "mod_revision": str(revision),
            "version": str(int(known["version"]) + 1 if known else 1),
            "lease": str(lease),
        }
        self._events.append({"kv": pair})

    def _remove(self, key: bytes, revision: int) -> None:
        if self._keys.pop(key, None):
            gone = {"key": b64encode(key).decode(), "mod_revision": str(revision)}
            self._events.append({"type": "DELETE", "kv": gone})

    def _keys_at(self, revision: int) -> dict[bytes, Message]:
        past = [event for event in self._events if int(event["kv"]["mod_revision"]) <= revision]
        latest = {b64decode(event["kv"]["key"]): event for event in past}
        return {key: event["kv"] for key, event in latest.items() if event.get("type") != "DELETE"}

    async def _v3_kv_range(self, request: Message) -> Message:
        keys = self._keys_at(int(request["revision"])) if request.get("revision") else self._keys
        found = [keys[key] for key in sorted(keys) if _lies_in(key, request)]
        limit = int(request.get("limit", 0)) or len(found)
        return {"kvs": found[:limit], "count": str(len(found)), "more": len(found) > limit}

    async def _v3_kv_put(self, request: Message) -> Message:
        return await self._v3_kv_txn({"success": [{"request_put": request}]})

    async def _v3_kv_deleterange(self, request: Message) -> Message:
        return await self._v3_kv_txn({"success": [{"request_delete_range": request}]})

    async def _v3_kv_txn(self, request: Message) -> Message:
        answer: Message = {}
        self._apply(lambda revision: answer.update(self._txn(request, revision)))
        return answer

    def _txn(self, request: Message, revision: int) -> Message:
        succeeded = all(self._holds(compare) for compare in request.get("compare", []))
        responses: list[Message] = []
        for operation in request.get("success" if succeeded else "failure", []):
            if "request_put" in operation:
                put = operation["request_put"]
                lease = int(put.get("lease", 0))
                if lease and lease not in self._sessions:
                    raise Refusal(5, "etcdserver: requested lease not found")
                self._write(b64decode(put["key"]), put.get("value", ""), lease, revision)
                responses.append({"response_put": {}})
            elif "request_delete_range" in operation:
                for key in self._select(operation["request_delete_range"]):
                    self._remove(key, revision)
                responses.append({"response_delete_range": {}})
            elif "request_txn" in operation:
                responses.append({"response_txn": self._txn(operation["request_txn"], revision)})
            else:
                kvs = [self._keys[key] for key in self._select(operation["request_range"])]
                responses.append({"response_range": {"kvs": kvs}})
        return {"succeeded": succeeded, "responses": responses}

    def _holds(self, compare: Message) -> bool:
        known = self._keys.get(b64decode(compare["key"]))
        target = compare.get("target", "VERSION")
        if target == "VALUE":
            if known is None:
                return False
            is_value, wanted = b64decode(known["value"]), b64decode(compare["value"])
            return _compares(is_value, wanted, compare.get("result", "EQUAL"))
        names = {"VERSION": "version", "CREATE": "create_revision", "MOD": "mod_revision", "LEASE": "lease"}
        number = int(known[names[target]]) if known else 0
        return _compares(number, int(compare.get(names[target], 0)), compare.get("result", "EQUAL"))

    async def _v3_watch(self, request: Message) -> AsyncGenerator[Message]:
        return self._watch(request["create_request"])

    async def _watch(self, create: Message) -> AsyncGenerator[Message]:
        start, place = int(create.get("start_revision", 0)) or self._revision + 1, 0
        yield {"created": True}
        while True:
            events, place = self._events[place:], len(self._events)
            for event in events:
                key = b64decode(event["kv"]["key"])
                if int(event["kv"]["mod_revision"]) >= start and _lies_in(key, create):
                    yield {"events": [event]}
            if place == len(self._events):
                await self._changed.wait()


def _compares(one: Any, other: Any, how: str) -> bool:
    if how == "GREATER":
        return bool(one > other)
    if how == "LESS":
        return bool(one < other)
    return bool(one == other) == (how == "EQUAL")


def _lies_in(key: bytes, request: Message) -> bool:
    start, end = b64decode(request["key"]), b64decode(request.get("range_end", ""))
    return key == start or bool(end and key >= start and (end == b"\0" or key < end))
