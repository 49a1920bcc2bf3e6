"""Links that add distance, and record the requests that pass."""

import asyncio
import contextlib
import re
from collections.abc import Collection, Iterator

from holders.history import now
from holders.proxy import DATA_FRAME, FRAME_HEADER, Connection, Link

#: Seconds between two sites and back. It is long, so that the delays of a busy machine are small beside it.
ROUND_TRIP = 0.1

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
MESSAGE_HEADER = 5
HTTP_REQUEST = re.compile(rb"POST (/\S+) HTTP/1")


class Requests:
    """Finds the requests in the bytes that a client sends over one connection."""

    def __init__(self) -> None:
        self.is_grpc = False
        self.partial = b""
        self.bodies: dict[bytes, bytes] = {}

    def parse(self, data: bytes) -> Iterator[bool]:
        """Yield for each request whether it is a probe. A multiplexed call counts like any other."""
        self.is_grpc |= data.startswith(PREFACE)
        if not self.is_grpc:
            yield from (path == b"/v1/members/probe" for path in HTTP_REQUEST.findall(data))
            return

        self.partial += data.removeprefix(PREFACE)
        while len(self.partial) >= (size := FRAME_HEADER + int.from_bytes(self.partial[:3], "big")):
            frame, self.partial = self.partial[:size], self.partial[size:]
            if frame[3] == DATA_FRAME:
                yield from self.messages(frame[5:FRAME_HEADER], frame[FRAME_HEADER:])

    def messages(self, stream: bytes, data: bytes) -> Iterator[bool]:
        body = self.bodies.pop(stream, b"") + data
        while len(body) >= (size := MESSAGE_HEADER + int.from_bytes(body[1:MESSAGE_HEADER], "big")):
            # The path is compressed, but no other request of a holder is empty.
            yield size == MESSAGE_HEADER
            body = body[size:]
        if body:
            self.bodies[stream] = body


class SiteLink(Link):
    """A link on which the ports in `far` are at another site."""

    def __init__(self, far: Collection[int], records: bool = True) -> None:
        super().__init__()
        self.far = far
        self.records = records
        #: The target port of each request other than a probe.
        self.calls: list[int] = []
        self.probes = 0

    async def relay(
        self, connection: Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        in_transit: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        requests = Requests()

        def arrival() -> float:
            return now() + (ROUND_TRIP / 2 if connection.target in self.far else 0)

        async def send() -> None:
            with contextlib.suppress(OSError):
                while data := await reader.read(65536):
                    in_transit.put_nowait((arrival(), data))
                    if self.records and writer is connection.server:
                        are_probes = list(requests.parse(data))
                        self.probes += are_probes.count(True)
                        self.calls += [connection.target] * are_probes.count(False)
            in_transit.put_nowait((arrival(), b""))

        async def deliver() -> None:
            while not writer.is_closing():
                due, data = await in_transit.get()
                await asyncio.sleep(due - now())
                if data and not writer.is_closing():
                    writer.write(data)
                else:
                    writer.close()

        await asyncio.gather(send(), deliver())
