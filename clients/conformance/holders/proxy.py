"""A TCP proxy that injects faults. It runs on the orchestrator's loop, so a fault applies at once."""

import asyncio
import contextlib
import ctypes
import errno
import functools
import re
import socket
import struct
from collections.abc import Callable

#: - reset: connections are closed, and so are new ones.
#: - discard: bytes are dropped. Connections that lost any are closed on healing.
#: - hold-requests, hold-responses: bytes are delivered on healing, even if the sender has closed.
#: - stall: existing connections are held in both directions, and new ones work.
#: - mute-streams: unary calls work, and the messages of server streams are held.
LINK_FAULTS = ("reset", "discard", "hold-requests", "hold-responses", "stall", "mute-streams")
#: The kernel drops every packet of a connection, so its ends get no acknowledgements and retransmit.
DROP_PACKETS = "drop-packets"

SO_ATTACH_FILTER = 26
SO_DETACH_FILTER = 27
#: A socket filter of one instruction, `ret #0`.
ACCEPT_NOTHING = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))

STREAM_REQUEST = re.compile(rb"POST /v1/\w+/(follow|campaign) ")
FRAME_HEADER = 9
DATA_FRAME = 0
HEADERS_FRAME = 1
TLS_HANDSHAKE = b"\x16\x03"


class Frames:
    """Mutes gRPC streams as a buffering proxy does: DATA frames wait for their trailers."""

    def __init__(self) -> None:
        self.partial = b""
        self.held: dict[bytes, bytes] = {}

    def filter(self, data: bytes, mute: bool) -> bytes:
        self.partial += data
        output = b""
        if not mute:
            output = b"".join(self.held.values())
            self.held.clear()

        while len(self.partial) >= (size := FRAME_HEADER + int.from_bytes(self.partial[:3], "big")):
            frame, self.partial = self.partial[:size], self.partial[size:]
            stream = frame[5:FRAME_HEADER]
            if frame[3] == DATA_FRAME and mute:
                self.held[stream] = self.held.get(stream, b"") + frame
            elif frame[3] == HEADERS_FRAME:
                output += self.held.pop(stream, b"") + frame
            else:
                output += frame
        return output


class Connection:
    def __init__(
        self, client: asyncio.StreamWriter, server: asyncio.StreamWriter, target: int, link: Link
    ) -> None:
        self.link = link
        self.is_used = False
        self.client = client
        self.server = server
        self.target = target
        self.faults: set[str] = set()
        self.healed = asyncio.Event()
        self.lost_bytes = False
        self.is_http_stream = False
        self.frames: Frames | None = None

    def inject(self, fault: str) -> None:
        self.faults.add(fault)
        self.healed.clear()
        if fault == "reset":
            self.abort()
        elif fault == DROP_PACKETS:
            self.set_option(SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(ACCEPT_NOTHING)))

    def heal(self) -> None:
        if DROP_PACKETS in self.faults:
            self.set_option(SO_DETACH_FILTER, struct.pack("i", 0))
        self.faults.clear()
        self.healed.set()
        if self.lost_bytes:
            self.abort()
        elif self.frames and not self.client.is_closing():
            self.client.write(self.frames.filter(b"", mute=False))

    def set_option(self, option: int, value: bytes) -> None:
        for writer in (self.client, self.server):
            if not writer.is_closing():
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, value)

    def abort(self) -> None:
        self.client.transport.abort()
        self.server.transport.abort()

    async def pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        is_request = writer is self.server
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                if "discard" in self.faults:
                    self.lost_bytes = True
                    continue

                was_held = await self.hold(is_request)
                data = self.parse(data, is_request)
                if not writer.is_closing():
                    writer.write(data)
                if was_held and is_request:
                    # Lets a late request take effect before the cancellation that follows it.
                    await asyncio.sleep(0.2)

        await self.hold(is_request)
        writer.close()

    async def hold(self, is_request: bool) -> bool:
        holding = {"discard", "stall", DROP_PACKETS, "hold-requests" if is_request else "hold-responses"}
        if self.is_http_stream and not is_request:
            holding.add("mute-streams")
        return bool(self.faults & holding) and await self.healed.wait()

    def parse(self, data: bytes, is_request: bool) -> bytes:
        if not is_request:
            return self.frames.filter(data, "mute-streams" in self.faults) if self.frames else data

        if not self.is_used and not self.server.is_closing():
            self.is_used = True
            self.link.reached.add(self.target)
            self.link.protocols.add("tls" if data.startswith(TLS_HANDSHAKE) else "clear")

        if data.startswith(b"PRI * HTTP/2"):
            self.frames = Frames()
        elif data.startswith(b"POST "):
            self.is_http_stream = bool(STREAM_REQUEST.match(data))
        return data


def bind_one_port(addresses: list[str]) -> list[socket.socket]:
    while True:
        sockets = [socket.create_server((addresses[0], 0))]
        try:
            for address in addresses[1:]:
                sockets.append(socket.create_server((address, sockets[0].getsockname()[1])))
            return sockets
        except OSError as error:
            for bound in sockets:
                bound.close()
            if error.errno != errno.EADDRINUSE:
                raise


class Link:
    """The paths from one client to all members, or among the members."""

    def __init__(self) -> None:
        self.ports: list[int] = []
        self.listeners: list[asyncio.Server] = []
        self.connections: set[Connection] = set()
        self.faults: dict[str, Callable[[Connection], bool]] = {}
        #: The faults that have reached at least one connection.
        self.confirmed: set[str] = set()
        #: The targets that were sent anything, and whether with `tls` or in the `clear`.
        self.reached: set[int] = set()
        self.protocols: set[str] = set()

    async def listen(self, targets: list[int]) -> None:
        for target in targets:
            listener = await asyncio.start_server(functools.partial(self.serve, target), "127.0.0.1", 0)
            self.listeners.append(listener)
            self.ports.append(listener.sockets[0].getsockname()[1])

    async def listen_on_one_port(self, targets: dict[str, int]) -> int:
        """Forward each address to its target, and return their common port."""
        sockets = bind_one_port(list(targets))
        for bound, target in zip(sockets, targets.values(), strict=True):
            self.listeners.append(
                await asyncio.start_server(functools.partial(self.serve, target), sock=bound)
            )
        return int(sockets[0].getsockname()[1])

    def endpoints(self) -> str:
        return ",".join(f"127.0.0.1:{port}" for port in self.ports)

    def inject(self, fault: str, selects: Callable[[Connection], bool] = lambda _: True) -> None:
        self.faults[fault] = selects
        for connection in self.connections:
            self.apply(connection)
        self.faults.pop("stall", None)

    def steer(self, target: int, once: bool = False) -> None:
        """Reset connections to other targets until healing or, with `once`, until this one is reached."""
        self.inject("reset", lambda connection: connection.target != target and not (once and self.reached))

    def apply(self, connection: Connection) -> None:
        for fault, selects in self.faults.items():
            if selects(connection):
                connection.inject(fault)
                self.confirmed.add(fault)

    def heal(self) -> None:
        self.faults.clear()
        for connection in self.connections:
            connection.heal()

    def close(self) -> None:
        self.heal()
        self.inject("reset")

        # A closed client may retry for a while. It must not reach the next user of these ports.
        for listener in self.listeners:
            asyncio.get_running_loop().call_later(30, listener.close)

    async def relay(
        self, connection: Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Carry one direction of a connection. A subclass may do so differently."""
        await connection.pump(reader, writer)

    async def serve(self, target: int, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with contextlib.closing(client), contextlib.suppress(OSError):
            responses, server = await asyncio.open_connection("127.0.0.1", target)
            connection = Connection(client, server, target, self)
            self.connections.add(connection)
            self.apply(connection)

            await asyncio.gather(
                self.relay(connection, requests, server), self.relay(connection, responses, client)
            )
            self.connections.discard(connection)
