"""The first attempt of a call, in the caller's own thread or task.

It handles only a quick success on an idle connection. After anything else it stays open, with its
response unread, and `Cluster.call` continues it. No rule for failures is therefore repeated here.

A signal handler or a finalizer can run between any two of its instructions, and may raise an exception.
So it takes no mutex, changes shared state only by atomic operations, and can be closed at any point.
"""

import asyncio
from typing import TYPE_CHECKING, cast

from .. import _clock
from .._latch import schedule
from ..errors import Error
from .http import Broken, Connection, NotConnected
from .patience import awake
from .requests import encode
from .responses import Fault, Message, cluster_id_of, decode, revision_of
from .timeline import Timeline

if TYPE_CHECKING:
    from .cluster import Cluster

#: Seconds for which the attempt waits for data. Meanwhile it notices no closing, loss or silence.
_WAIT = 0.05


class FirstAttempt:
    """One request. Its caller owns the connection until the attempt `is_open`, and then the loop does."""

    def __init__(self, cluster: Cluster, timeline: Timeline, path: str, waits: bool, blocks: bool) -> None:
        """`waits`: the server may hold the response. With `blocks`, the attempt never suspends."""
        self._cluster = cluster
        self._path = path
        self._waits = waits
        self._blocks = blocks
        self._slots = cluster.slots_for(path)
        self._connection: Connection | None = None
        self.aborted = cluster.aborted
        self.member = cluster.members.current
        self.timeline = timeline
        self.token = timeline.token or ""
        #: When the request was sent, and for how many seconds it has waited.
        self.sent = 0.0
        self.waited = 0.0
        self.is_open = False

    async def send(self, message: Message, outcome: str | None, sent: list[float]) -> Message | None:
        """Return the response if it comes at once, with this `outcome`. `sent` is as in `Cluster.once`."""
        needs_tasks = not self.timeline.responses or (self._cluster.options.user and not self.token)
        if needs_tasks or self.timeline.ended.reason:
            return None
        request = encode(self.member, self.timeline, self._path, message, self.token)

        try:
            if self._waits or self._slots.try_enter(self):
                self._connection = self.member.lend()

            response = None
            if (connection := self._connection) is not None:
                self.sent = _clock.now()
                sent.append(self.sent)
                connection.write(request)
                if (response := await self._read(connection, outcome)) is None:
                    self.is_open = True
                    return None
                self._connection = None
                self.member.keep(connection)

            self.close()
            return response
        except asyncio.CancelledError:
            self.is_open = True
            raise
        except BaseException:
            self.close()
            raise

    async def _read(self, connection: Connection, outcome: str | None) -> Message | None:
        cluster = self._cluster
        connection.blocks = self._blocks
        connection.patience = limit = min(_WAIT, cluster.options.timeout / 8)
        connection.deadline = awake() + limit
        body = b""
        try:
            status = await connection.read_status()
            body = await connection.read_all()
            response = decode(status, connection.headers, body)
            if response.get("outcome") != outcome or self.aborted.reason or not connection.is_reusable:
                raise Fault("the response is left to the loop", True)
            cluster.pin.observe(self.timeline, cluster_id_of(response), revision_of(response))
        except Broken, NotConnected, Fault, Error:
            connection.unread(body)
            return None
        finally:
            connection.blocks = False
            # More than the limit can only be time in which the process was blocked.
            self.waited = min(_clock.now() - self.sent, limit)

        cluster.silence.on_response(self.member)
        cluster.on_success(self.member, response, self.waited, self._waits)
        return response

    def take(self) -> Connection:
        """Return the connection of an open attempt, which must be given back to `member`."""
        connection = cast(Connection, self._connection)
        self._connection = None
        self.member.busy.add(connection)
        return connection

    def close(self) -> None:
        """Give up the slot, and discard a connection whose response was not read whole."""
        self.is_open = False
        if self._connection is not None:
            self._connection.close()
        if self._slots.vacate(self):
            schedule(self._cluster.loop, self._slots.admit)
