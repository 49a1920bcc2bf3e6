"""Calls the JSON API of one member, independently of the libraries under test."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

Message = dict[str, Any]

#: CANCELLED, DEADLINE_EXCEEDED, ABORTED and UNAVAILABLE.
RETRYABLE_CODES = (1, 4, 10, 14)


class Refused(Exception):
    """A final error. Its text is the whole response, including the reason."""


@contextlib.asynccontextmanager
async def send(
    port: int, path: str, request: Message, token: str = ""
) -> AsyncIterator[asyncio.StreamReader]:
    """Send a request, and drop the call at the end of the block. HTTP/1.0 avoids chunked responses."""
    body = json.dumps(request)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        head = f"POST {path} HTTP/1.0\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}"
        if token:
            head += f"\r\nAuthorization: {token}"
        writer.write(f"{head}\r\n\r\n{body}".encode())
        yield reader


async def receive(reader: asyncio.StreamReader) -> Message:
    """Return the response, or the next message of a stream."""
    async for line in reader:
        if not line.startswith(b"{"):
            continue

        message: Message = json.loads(line)
        error = message["error"] if isinstance(message.get("error"), dict) else message
        if code := error.get("code", error.get("grpc_code")):
            raise (ConnectionError if code in RETRYABLE_CODES else Refused)(line.decode())
        return dict(message.get("result", message))
    raise ConnectionError("the connection was closed without a response")


async def call_once(
    port: int, path: str, request: Message, limit: float = 10, token: str = ""
) -> Message | None:
    """Return the first message of the response, or `None` if the outcome is unknown."""
    try:
        async with send(port, path, request, token) as reader:
            return await asyncio.wait_for(receive(reader), limit)
    except OSError, json.JSONDecodeError:
        return None
