"""A transport that any thread can use while its event loop does not read from it.

The transports of asyncio belong to their loop, and those for TLS do not expose their socket.
"""

import asyncio
import select
import socket
import ssl

from .options import Address

_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class SharedTransport(asyncio.Transport):
    """A non-blocking socket. It starts paused, and only `resume_reading` involves the loop."""

    def __init__(self, connected: socket.socket, protocol: asyncio.BufferedProtocol) -> None:
        super().__init__({"socket": connected})
        self._loop = asyncio.get_running_loop()
        self._socket = connected
        self._protocol = protocol
        self._unsent = memoryview(b"")
        self._is_reading = False
        self._poll = select.poll()
        self._poll.register(connected, select.POLLIN)

    @staticmethod
    async def open(
        protocol: asyncio.BufferedProtocol, address: Address, ip: str, tls: ssl.SSLContext | None
    ) -> None:
        """Connect `protocol` to one IP address of `address`. Raise `OSError` like `create_connection`."""
        family = socket.AF_UNIX if address.socket else socket.AF_INET6 if ":" in ip else socket.AF_INET
        opened = socket.socket(family)
        try:
            opened.setblocking(False)
            await asyncio.get_running_loop().sock_connect(opened, address.socket or (ip, address.port))
            if tls is not None:
                name = address.tls_name
                opened = tls.wrap_socket(opened, server_hostname=name, do_handshake_on_connect=False)
                await _shake_hands(opened)
        except BaseException:
            opened.close()
            raise
        protocol.connection_made(SharedTransport(opened, protocol))

    @property
    def is_quiet(self) -> bool:
        """Whether nothing is left to write, and the peer has neither sent more nor closed."""
        return not (self._unsent or self.is_closing() or self._poll.poll(0))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Write as much as the socket takes. The rest follows after `resume_reading`."""
        try:
            self._unsent = memoryview(data)
            self._unsent = self._unsent[self._socket.send(data) :]
        except _WOULD_BLOCK:
            pass
        except OSError:
            # The next read reports the failure, after any response or TLS alert that explains it.
            self._unsent = memoryview(b"")

    def read_within(self, seconds: float) -> None:
        """Block the calling thread until the socket can be read, and read once."""
        if not self._unsent and self._poll.poll(seconds * 1000):
            self._read()

    def resume_reading(self) -> None:
        self._is_reading = True
        self._loop.add_reader(self._socket.fileno(), self._read)
        if self._unsent:
            self._loop.add_writer(self._socket.fileno(), self._write_rest)

    def pause_reading(self) -> None:
        if self._is_reading:
            self._is_reading = False
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())

    def is_closing(self) -> bool:
        return self._socket.fileno() < 0

    def abort(self) -> None:
        self.pause_reading()
        self._socket.close()

    def _write_rest(self) -> None:
        self.write(self._unsent)
        if not self._unsent:
            self._loop.remove_writer(self._socket.fileno())

    def _read(self) -> None:
        failure = None
        try:
            if count := self._socket.recv_into(self._protocol.get_buffer(-1)):
                return self._protocol.buffer_updated(count)
        except _WOULD_BLOCK:
            return
        except OSError as error:
            failure = error

        self.abort()
        self._protocol.connection_lost(failure)


async def _shake_hands(secured: ssl.SSLSocket) -> None:
    loop = asyncio.get_running_loop()
    while True:
        ready = asyncio.Event()
        try:
            return secured.do_handshake()
        except ssl.SSLWantReadError:
            loop.add_reader(secured, ready.set)
        except ssl.SSLWantWriteError:
            loop.add_writer(secured, ready.set)

        try:
            await ready.wait()
        finally:
            loop.remove_reader(secured)
            loop.remove_writer(secured)
