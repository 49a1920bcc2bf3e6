"""HTTP/1.1 connections for many small requests. The standard library has none for asyncio."""

import asyncio
import contextlib
import functools
import ipaddress
import math
import re
import socket
import ssl
from collections.abc import Coroutine, Mapping
from typing import Any, NamedTuple, cast

from .. import _loop, _threads
from .._latch import Interrupted, Latch, unless
from .options import Address
from .patience import Countdown, Patience, awake
from .transport import SharedTransport

#: Unread bytes above which a connection stops reading. Also the limit of a response head.
_UNREAD_MAX = 1 << 20
#: Limit of one response, or of one message of a stream.
_MESSAGE_MAX = 1 << 31
#: TCP keepalive detects a vanished peer on streams without heartbeats.
_KEEPALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 3, "TCP_KEEPCNT": 3}
#: OpenSSL's reasons for a handshake that the server has rejected, rather than interrupted.
_ALERT = re.compile(
    "ALERT_(.*CERTIFICATE|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR|HANDSHAKE_FAILURE|PROTOCOL_VERSION)"
)
#: Its reasons for a response in clear text.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


class NotConnected(Exception):
    """No request was sent."""


class Rejected(NotConnected):
    """One side has rejected the TLS handshake."""


class Broken(Exception):
    """The response is incomplete or malformed."""


class Silent(Broken):
    """Nothing arrived in time. Reading the body may be continued."""


async def connect(
    address: Address, ips: list[str], tls: ssl.SSLContext | None, timeout: float, *stops: Latch
) -> Connection:
    """Connect to the first of `ips` that accepts. They share the time limit. TLS verifies the host name."""
    loop = asyncio.get_running_loop()
    give_up = awake() + timeout
    secure: dict[str, Any] = {"ssl": tls, "server_hostname": address.tls_name} if tls else {}

    async def attempt(host: str, limit: float) -> Connection:
        connection = Connection()
        opening: Coroutine[Any, Any, object]
        if loop is _loop.shared():
            opening = SharedTransport.open(connection, address, host, tls)
        elif address.socket:
            opening = loop.create_unix_connection(lambda: connection, address.socket, **secure)
        else:
            opening = loop.create_connection(lambda: connection, host, address.port, **secure)
        try:
            with Patience(limit) as timed_out:
                await unless(opening, timed_out, *stops)
        except BaseException:
            connection.close()
            raise
        return connection

    failures: list[NotConnected] = []
    for tried, ip in enumerate(ips):
        try:
            return await attempt(ip, (give_up - awake()) / (len(ips) - tried))
        except Interrupted:
            failures.append(NotConnected("no connection in time"))
        except OSError as error:
            failures.append(_handshake_failure(error))
    raise next((failure for failure in failures if isinstance(failure, Rejected)), failures[-1])


def _handshake_failure(error: OSError) -> NotConnected:
    if isinstance(error, ssl.SSLCertVerificationError):
        problem = str(getattr(error, "verify_message", error)).rstrip(".")
        advice = "check the CA (`ca` or TENURE_CACERT) and the names in the certificate"
        return Rejected(f"cannot verify the TLS certificate: {problem}; {advice}")
    if getattr(error, "reason", None) in _NOT_TLS:
        return Rejected("the server does not use TLS on this port; check the endpoint and the TLS settings")
    return _rejection(error) or NotConnected(error.strerror or repr(error))


def _rejection(error: Exception | None) -> Rejected | None:
    """Return the error for an alert with which the server has rejected the handshake, or `None`."""
    reason = str(getattr(error, "reason", ""))
    if not _ALERT.search(reason):
        return None
    advice = "check the client certificate (`cert` or TENURE_CERT)"
    return Rejected(f"the server rejected the TLS handshake: {reason.lower().replace('_', ' ')}; {advice}")


async def resolve(host: str, may_block: bool = True) -> list[str]:
    """Resolve a name without the loop's executor, which may be busy or, at exit, shut down."""
    with contextlib.suppress(ValueError):
        return [str(ipaddress.ip_address(host))]

    getaddrinfo = _threads.original("socket", "getaddrinfo")
    found: list[str] = []
    done = Latch()

    def look_up() -> None:
        try:
            found.extend(entry[4][0] for entry in getaddrinfo(host, None, type=socket.SOCK_STREAM))
            done.set("it has no address")
        except (OSError, UnicodeError) as error:
            done.set(str(error))

    try:
        _threads.start_native("tenure-dns", look_up)
    except RuntimeError:
        # The process is at its limit of threads, or the interpreter is finalizing.
        if may_block:
            look_up()
        done.set("no thread can be started")

    await done.wait()
    if not found:
        raise NotConnected(f"cannot resolve {host}: {done.reason}")
    return found


class _Head(NamedTuple):
    status: int
    headers: Mapping[str, str]
    #: Bytes of the body: 0 if it is chunked, and infinite if it ends with the connection.
    length: float
    is_chunked: bool
    keeps_alive: bool


# Responses to the same method mostly have the same head.
@functools.lru_cache(maxsize=16)
def _parse_head(head: bytes) -> _Head:
    """Raise `ValueError` if the head is not HTTP."""
    first, *lines = head.decode("latin-1").lower().split("\r\n")
    headers = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    is_chunked = "chunked" in headers.get("transfer-encoding", "")
    declared = "0" if is_chunked else headers.get("content-length")
    length = math.inf if declared is None else int(declared)
    if not first.startswith("http/1.") or length < 0:
        raise ValueError

    status = int(first[9:12])
    closes = first.startswith("http/1.0") or "close" in headers.get("connection", "")
    return _Head(status, headers, length, is_chunked, status >= 200 and not closes)


class Connection(asyncio.BufferedProtocol):
    """One connection, which carries one request at a time."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        #: The same transport, if other threads can use it.
        self._shared: SharedTransport | None = None
        # Without a buffer, asyncio allocates 256 KiB for each read, which takes three system calls.
        self._buffer = memoryview(bytearray(1 << 16))
        self._received = bytearray()
        self._body = bytearray()
        self._woken: asyncio.Future[None] | None = None
        self._silence = Countdown()
        self._is_paused = False
        self._failure = ""
        self._rejection: Rejected | None = None
        #: Bytes left of the body or of its current chunk; infinite if it ends with the connection.
        self._left: float = 0
        self._is_chunked = False
        self._keeps_alive = True
        self._status = 0
        #: The headers of the latest response, in lower case.
        self.headers: Mapping[str, str] = {}
        #: Seconds without data after which reading raises `Silent`.
        self.patience = 0.0
        #: Time of `awake` after which reading raises `Silent` even if data still arrives.
        self.deadline = math.inf
        #: Reading blocks the calling thread instead of suspending. This needs a shared transport.
        self.blocks = False

    @property
    def is_reusable(self) -> bool:
        """Whether another request can be sent."""
        return self._keeps_alive and not (self._failure or self._left or self._is_chunked or self._received)

    @property
    def is_alive(self) -> bool:
        """Whether the peer has kept an idle connection open. No loop watches a shared transport for that."""
        if self._shared is not None:
            return self._shared.is_quiet
        return self.is_reusable and self._transport is not None and not self._transport.is_closing()

    def rest(self) -> None:
        """Detach a shared transport from the loop, so that any thread can use or close the connection."""
        if self._shared is not None and not self._is_paused:
            self._is_paused = True
            self._shared.pause_reading()
            self._silence.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # The transports of uvloop do not inherit from those of asyncio.
        self._transport = cast(asyncio.Transport, transport)
        if isinstance(transport, SharedTransport):
            self._shared = transport
            self.rest()
        raw = transport.get_extra_info("socket")
        with contextlib.suppress(OSError, AttributeError):
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _KEEPALIVE.items():
                raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        # With TLS 1.3, the server checks a client certificate after the client has finished its handshake.
        if not self.headers and not self._received:
            self._rejection = _rejection(error)
        self.close(f"the connection failed: {error}" if error else "the peer closed the connection")

    def get_buffer(self, _size_hint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, count: int) -> None:
        self._received += self._buffer[:count]
        self._wake()
        if len(self._received) > _UNREAD_MAX and self._transport is not None and not self._is_paused:
            self._is_paused = True
            self._transport.pause_reading()

    def close(self, reason: str = "the connection was closed") -> None:
        """Close the connection at once."""
        self._failure = self._failure or reason
        transport = self._transport
        self._transport = None
        if not self._loop.is_closed():
            self._wake()
            self._silence.close()
            if transport is not None:
                transport.abort()

    async def send(self, request: bytes) -> int:
        """Send a request, and return the status of the response."""
        self.write(request)
        return await self.read_status()

    def write(self, request: bytes) -> None:
        """Send a request without reading."""
        if self._transport is None or self._transport.is_closing():
            raise self._rejection or NotConnected(self._failure or "the peer closed the connection")
        self._keeps_alive = False
        self._status = 0
        self._transport.write(request)

    async def read_status(self) -> int:
        """Return the status of the response. After a failure or a cancellation, it may be called again."""
        while self._status < 200:
            end = await self._find(b"\r\n\r\n")
            raw = bytes(self._received[:end])
            try:
                self._status, self.headers, self._left, self._is_chunked, self._keeps_alive = _parse_head(raw)
            except ValueError:
                raise Broken(f"the response is not HTTP: {raw[:40]!r}") from None
            del self._received[:end]
        return self._status

    def unread(self, body: bytes) -> None:
        """Make `read_all` return the body again."""
        self._body[:0] = body

    async def read_all(self) -> bytes:
        """Return the whole body."""
        # A short one usually arrives with its head.
        if self._left == len(self._received) and not (self._is_chunked or self._body):
            self._left = 0
            return self._take(len(self._received))

        while await self._read_more():
            pass
        body = bytes(self._body)
        self._body.clear()
        return body

    async def read_line(self) -> bytes:
        """Return the next line of the body."""
        searched = 0
        while (end := self._body.find(b"\n", searched)) < 0:
            searched = len(self._body)
            if not await self._read_more():
                raise Broken("the member ended the stream")

        line = bytes(self._body[:end])
        del self._body[: end + 1]
        return line

    async def _read_more(self) -> bool:
        """Append to the body. Return false at its end."""
        while self._is_chunked and not self._left:
            await self._read_chunk_size()
        if not self._left:
            return False

        while not self._received:
            if self._failure and self._left == math.inf:
                return False
            await self._receive()

        piece = self._take(int(min(self._left, len(self._received))))
        self._left -= len(piece)
        self._body += piece
        if len(self._body) > _MESSAGE_MAX:
            raise Broken(f"the response exceeds {_MESSAGE_MAX} bytes")
        return True

    async def _read_chunk_size(self) -> None:
        end = await self._find(b"\r\n")
        # An empty line ends the previous chunk.
        size = self._received[:end].split(b";")[0].strip()
        if size.lower().strip(b"0123456789abcdef"):
            raise Broken("the response has an invalid chunk size")

        self._left = int(size or b"0", 16)
        if size and not self._left:
            end = await self._find(b"\r\n\r\n")
            self._is_chunked = False
        del self._received[:end]

    async def _find(self, separator: bytes) -> int:
        while (start := self._received.find(separator)) < 0:
            if len(self._received) > _UNREAD_MAX:
                raise Broken("the response is not HTTP")
            await self._receive()
        return start + len(separator)

    def _take(self, count: int) -> bytes:
        taken = bytes(self._received[:count])
        del self._received[:count]
        return taken

    async def _receive(self) -> None:
        """Wait for more bytes or for the end of the connection."""
        if self._transport is None:
            raise self._rejection or Broken(self._failure)

        before = len(self._received)
        timeout = max(min(self.patience, self.deadline - awake()), 0)
        if self.blocks and self._shared is not None:
            self._shared.read_within(timeout)
        else:
            if self._is_paused:
                self._is_paused = False
                self._transport.resume_reading()
            self._woken = self._loop.create_future()
            self._silence.start(timeout, self._wake)
            try:
                await self._woken
            finally:
                self._silence.stop()
        if len(self._received) == before and not self._failure:
            raise Silent(f"no response within {timeout:.1f} s")

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
