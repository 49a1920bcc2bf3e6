"""The connections to one member."""

import asyncio
import contextlib
import math

from .. import _clock
from .._latch import Latch, schedule
from .host import Host
from .http import Connection, connect
from .options import ATTEMPT_TIMEOUT, Options
from .patience import awake

#: Seconds for which an idle connection is kept. Proxies commonly cut them after 50 s.
_IDLE_MAX = 20.0
#: The same for all but the most recently used connection.
_SPARE_IDLE_MAX = 1.0


class Pool:
    """Opens connections to one member, and keeps idle ones for a while."""

    def __init__(self, host: Host, index: int, options: Options) -> None:
        """`index` selects one of the host's IP addresses."""
        self.address = host.address
        self._host = host
        self._index = index
        self._options = options
        self._loop = asyncio.get_running_loop()
        #: With the time of their last use, oldest first. Any thread may add or remove one.
        self._idle: list[tuple[float, Connection]] = []
        #: The connections that the event loop uses.
        self.busy: set[Connection] = set()
        self._timer: asyncio.TimerHandle | None = None
        #: The busy connections that carry streams.
        self.streams: set[Connection] = set()
        #: Seconds that the latest connection took to open.
        self.connect_time = 0.0

        #: Set, and then replaced, when the client moves away for any reason.
        self.left = Latch()
        #: The same when the member is found to be silent.
        self.silenced = Latch()
        #: When the client last left after a failure or silence, and when it last found silence.
        self.failed_at = -math.inf
        self.silent_at = -math.inf
        #: The member has refused the pinned cluster ID, and has not been found harmless since.
        self.is_suspect = False

    @property
    def label(self) -> str:
        """The endpoint, with the IP address if its name has several."""
        ips = self._host.ips
        return f"{self.address.text} ({ips[self._index % len(ips)]})" if len(ips) > 1 else self.address.text

    async def take(self, timeout: float, may_block: bool = True) -> Connection:
        """Return an idle or a new connection, which must be given back."""
        if (connection := self.lend()) is None:
            return await self.open(min(timeout, ATTEMPT_TIMEOUT), may_block)
        self.busy.add(connection)
        return connection

    def lend(self) -> Connection | None:
        """Return an idle connection, if there is one, which is not counted as `busy`."""
        while True:
            try:
                used, connection = self._idle.pop()
            except IndexError:
                return None
            if _clock.now() - used < _IDLE_MAX and connection.is_alive:
                return connection
            connection.close()

    def keep(self, connection: Connection) -> None:
        """Add a reusable connection to the idle ones."""
        connection.rest()
        self._idle.append((_clock.now(), connection))
        if self._timer is None:
            schedule(self._loop, self._start_timer)

    async def open(self, timeout: float, may_block: bool = True) -> Connection:
        """Return a new connection, which must be given back. `may_block` is as in `Host.route`."""
        started = awake()
        silenced = self.silenced
        ips = await self._host.route(self._index, timeout, may_block)
        tls = self._options.tls() if self.address.is_tls else None
        connection = await connect(self.address, ips, tls, started + timeout - awake(), silenced)

        self.connect_time = awake() - started
        self.busy.add(connection)
        return connection

    def give_back(self, connection: Connection, keep: bool) -> None:
        """Keep a connection for later requests, or close it."""
        self.busy.discard(connection)
        self.streams.discard(connection)
        if keep and connection.is_reusable:
            self.keep(connection)
        else:
            connection.close()

    def announce_move(self) -> None:
        """Make streams and waiting calls continue at the current member."""
        reason = "the client moved to another member"
        self.close_streams(reason)
        self.left.set(reason)
        self.left = Latch()

    def announce_silence(self) -> None:
        """Make all calls continue at the current member that are unsent, or safe to repeat."""
        self.silent_at = _clock.now()
        self.announce_move()
        self.silenced.set("the member is silent")
        self.silenced = Latch()

    def close_idle(self) -> None:
        """Close the connections that are not in use."""
        while connection := self.lend():
            connection.close()

    def close_streams(self, reason: str) -> None:
        """Close the connections that carry streams."""
        for connection in self.streams:
            connection.close(reason)

    def close(self) -> None:
        """Close all connections, which fails the requests on them."""
        self.close_idle()
        for connection in self.busy:
            connection.close("the client was closed")

    def _start_timer(self) -> None:
        self._timer = self._timer or self._loop.call_later(_SPARE_IDLE_MAX, self._sweep)

    def _sweep(self) -> None:
        self._timer = None
        with contextlib.suppress(IndexError):
            while _clock.now() - self._idle[0][0] >= (_SPARE_IDLE_MAX if len(self._idle) > 1 else _IDLE_MAX):
                self._idle.pop(0)[1].close()
            self._start_timer()
