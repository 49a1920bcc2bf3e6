"""Fuzzes how the Python client reads HTTP responses and decodes their bodies.

The result must not depend on how the network splits the bytes, and only the exceptions that
`Cluster` handles or documents may be raised.
"""

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import atheris  # type: ignore[import-untyped]

with atheris.instrument_imports(include=["tenure"]):
    from tenure import errors  # type: ignore[import-not-found]
    from tenure._connection import http as _http  # type: ignore[import-not-found]
    from tenure._connection import responses as _responses
    from tenure._connection import timeline as _timeline

SEEDS = [
    b'HTTP/1.0 200 OK\r\n\r\n{"header":{"cluster_id":"7","revision":"3"}}',
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}",
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1;a\r\n{\r\n2\r\n}\n\r\n0\r\nA: b\r\n\r\n",
    b'HTTP/1.1 400 Bad Request\r\n\r\n{"code":9,"message":"","details":[{"reason":"STALE_TOKEN"}]}',
    b"HTTP/1.1 413 Too Large\r\n\r\n<html>too large</html>",
    b"HTTP/1.1 200 OK\r\n\r\n" + b"[" * 500,
]
#: The members that the client reads, by the name of their parent.
MEMBERS = {
    "": ["result", "error", "header", "code", "grpc_code", "message", "details", "canceled"],
    "result": ["header", "canceled", "compact_revision", "cancel_reason"],
    "error": ["code", "grpc_code", "message", "details"],
    "header": ["cluster_id", "revision"],
    "details": ["reason", "metadata"],
    "metadata": ["cluster_id", "revision"],
}
SCALARS = [None, True, 0, 5, 9, 11, 14, -1, 1.5, 1e999, "", "7", "x", "CLUSTER_CHANGED", "SESSION_GONE"]
LOOP = asyncio.new_event_loop()


class Peer(asyncio.Transport):
    """Responds with fixed bytes, one piece per iteration of the loop, and then closes."""

    def __init__(self, connection: Any, response: bytes, piece_bytes: int) -> None:
        super().__init__()
        self._connection = connection
        self._rest = response
        self._piece_bytes = piece_bytes

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        self._rest = b""

    def write(self, data: object) -> None:
        LOOP.call_soon(self._deliver)

    def _deliver(self) -> None:
        if not self._rest:
            self._connection.connection_lost(None)
            return
        piece, self._rest = self._rest[: self._piece_bytes], self._rest[self._piece_bytes :]
        self._connection.get_buffer(len(piece))[: len(piece)] = piece
        self._connection.buffer_updated(len(piece))
        LOOP.call_soon(self._deliver)


async def read(response: bytes, piece_bytes: int, is_stream: bool) -> tuple[int, list[bytes]]:
    """Return the status, and the body or the lines that are complete."""
    connection = _http.Connection()
    connection.patience = 60
    connection.connection_made(Peer(connection, response, piece_bytes))
    status = 0
    bodies = []
    try:
        status = await connection.send(b"")
        while is_stream:
            bodies.append(await connection.read_line())
        bodies.append(await connection.read_all())
    except _http.Broken:
        pass

    connection.close()
    return status, bodies


def decode(status: int, body: bytes) -> None:
    pin = _timeline.Pin()
    try:
        message = _responses.decode(status, {}, body)
        pin.observe(pin.timeline, _responses.cluster_id_of(message), _responses.revision_of(message))
    except _responses.Fault, errors.Error:
        return
    assert isinstance(message, dict)


@atheris.instrument_func  # type: ignore[untyped-decorator]
def make_value(provider: Any, name: str) -> object:
    """Return JSON with the names that the client reads, and values of any type."""
    kind = provider.ConsumeIntInRange(0, 3)
    if kind == 1:
        return [make_value(provider, name)]
    if kind > 1:
        return {key: make_value(provider, key) for key in MEMBERS.get(name, []) if provider.ConsumeBool()}
    return provider.PickValueInList(SCALARS)


def check(data: bytes) -> None:
    for is_stream in (False, True):
        status, bodies = LOOP.run_until_complete(read(data, len(data), is_stream))
        split = LOOP.run_until_complete(read(data, len(data) // 8 + 1, is_stream))
        assert split == (status, bodies)
        for body in bodies:
            decode(status, body)

    # Mutations of text rarely produce valid JSON of another shape.
    provider = atheris.FuzzedDataProvider(data[:64])
    decode(provider.PickValueInList([200, 400]), json.dumps(make_value(provider, "")).encode())


if __name__ == "__main__":
    for number, seed in enumerate(SEEDS):
        Path(os.environ["TENURE_CORPUS"], f"seed-{number}").write_bytes(seed)
    atheris.Setup(sys.argv, atheris.instrument_func(check))
    atheris.Fuzz()
