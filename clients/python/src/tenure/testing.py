"""Servers for tests of programs that use this package.

`TestServer` runs a real `tenured`. `FakeServer` runs inside the test process:

    from tenure import Client
    from tenure.testing import FakeServer

    with FakeServer() as server, Client(server.endpoint) as db:
        with db.lock("jobs/nightly") as held:
            server.advance(60)  # Nobody has renewed the lock for a minute.
            held.check()        # Raises Lost.

It has keys, leases, locks, jobs, elections and the registry in the simplest form that behaves the same:
one member, nothing on disk, no time zones, and no time but what `advance` lets pass. After `break_lock` or
`depose`, the holder's next `check` fails. It evaluates no schedule: a served job runs after `trigger`.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Awaitable, Callable

from . import _clock
from ._connection.responses import Message
from ._fake.grants import _Queue
from ._fake.jobs import Jobs
from ._fake.keys import Refusal
from ._fake.registry import Registry
from ._loop import call, run
from ._testing.holders import local_holders
from ._testing.server import TestServer

__all__ = ["FakeServer", "TestServer"]

_Answer = Message | AsyncGenerator[Message]
#: Seconds between the empty messages that keep clients from reopening a stream.
_HEARTBEAT = 2.0


class FakeServer(Jobs, Registry):
    """A server on a free port of this machine. Use it with `with`."""

    def __init__(self) -> None:
        super().__init__()
        #: The address for `Client`.
        self.endpoint = ""
        self._connections: set[asyncio.Task[None]] = set()
        self._server: asyncio.AbstractServer | None = None
        self._skipped = 0.0

    def __enter__(self) -> FakeServer:
        run(self._start())
        return self

    def __exit__(self, *_error: object) -> None:
        run(self._stop())
        _clock.skip(-self._skipped)

    def advance(self, seconds: _clock.Duration) -> None:
        """Let time pass, for the server and for the clients of this process, without any renewal."""
        seconds = _clock.to_seconds(seconds)
        _clock.skip(seconds)
        self._skipped += seconds
        run(self._advance(seconds))

    def break_lock(self, name: str, reason: str = "") -> None:
        """End the lock of whoever holds it. Successors start at once, as with an operator's `skip_delay`."""
        call(lambda: self._revoke(self._locks[name], "BROKEN", reason))

    def depose(self, name: str, reason: str = "") -> None:
        """End the current term of an election. The next one starts at once."""
        call(lambda: self._revoke(self._elections[name], "DEPOSED", reason))

    def request_release(self, name: str, reason: str = "") -> None:
        """Ask the holders of a lock to release it."""
        for place in self._locks[name].holders:
            place.release_requested = {"reason": reason}
        call(self._notify)

    def trigger(self, name: str) -> None:
        """Request a manual run of a job, which starts once a call of `serve` waits and the lock is free."""
        call(lambda: self._manual_runs.update([name]))
        call(self._notify)

    def _revoke(self, queue: _Queue, cause: str, reason: str) -> None:
        """Tell the holders in this process directly, as the caller may be blocking their event loop."""
        revoked = {(place.session, place.token) for place in queue.holders}
        for acquisition in local_holders(self.endpoint, revoked):
            acquisition.apply_revocation({"cause": cause, "reason": reason})

        super()._revoke(queue, cause, reason)

    async def _start(self) -> None:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=1 << 24)
        port = self._server.sockets[0].getsockname()[1]
        self.endpoint = f"127.0.0.1:{port}"

    async def _stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.ensure_future(self._talk(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _advance(self, seconds: float) -> None:
        self._now += seconds
        for session in [session for session, (_, end) in self._sessions.items() if end <= self._now]:
            self._end_session(session, "EXPIRED")
        self._serve_queues()

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
                length = next(int(line[15:]) for line in head if line.lower().startswith("content-length:"))
                message = json.loads(await reader.readexactly(length) or b"{}")
                await self._answer(head[0].split(" ")[1], message, writer)
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    async def _answer(self, path: str, message: Message, writer: asyncio.StreamWriter) -> None:
        name = path.strip("/").replace("/", "_").replace("-", "_")
        method: Callable[[Message], Awaitable[_Answer]] | None = getattr(self, f"_{name}", None)
        try:
            if method is None:
                raise Refusal(12, f"the fake server does not implement {path}")
            answer = await method(message)
        except Refusal as refusal:
            details = [{"reason": refusal.reason}]
            body = json.dumps({"code": refusal.code, "message": str(refusal), "details": details}).encode()
            writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            return
        if isinstance(answer, dict):
            body = json.dumps({"header": self._header(), **answer}).encode()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
            return
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")

        def send(message: Message) -> None:
            line = json.dumps({"result": message}).encode() + b"\n"
            writer.write(b"%x\r\n%s\r\n" % (len(line), line))

        async def send_heartbeats() -> None:
            while not writer.is_closing():
                send({})
                await asyncio.sleep(_HEARTBEAT)

        heartbeats = asyncio.ensure_future(send_heartbeats())
        try:
            async for told in answer:
                send({"header": self._header(), **told})
                await writer.drain()
        finally:
            heartbeats.cancel()
        writer.write(b"0\r\n\r\n")

    def _header(self) -> Message:
        return {"revision": str(self._revision)}
