"""Probes: calls that a member answers from memory. They affect no login or connection state."""

import contextlib
import math
from typing import NamedTuple

from .. import _clock
from ..errors import Error, Refused
from .http import Broken, NotConnected
from .patience import awake
from .pool import Pool
from .requests import encode
from .responses import Fault, Mismatch, decode
from .timeline import Timeline

PROBE_TIMEOUT = 2.0
#: HTTP statuses of etcd, which lacks the method.
_UNKNOWN_METHOD = (404, 501)
_UNIMPLEMENTED = 12


class Probed(NamedTuple):
    """The result of a probe."""

    #: Any response counts, even an error.
    has_responded: bool = False
    #: The probe succeeded, or the member lacks the method.
    is_usable: bool = False
    #: Seconds for a round trip to the leader through this member; infinite if unknown.
    cost: float = math.inf
    #: The probe succeeded, but the member does not know its cost yet.
    is_unready: bool = False
    #: The response of a member of another cluster.
    refusal: Mismatch | None = None

    @property
    def is_ready(self) -> bool:
        """Whether the member serves."""
        return self.cost < math.inf

    @property
    def lacks_method(self) -> bool:
        """Whether the member is of etcd."""
        return self.is_usable and not self.is_ready and not self.is_unready


async def probe(member: Pool, timeline: Timeline) -> Probed:
    """Probe a member once, and keep the connection for the calls that may follow."""
    give_up = awake() + PROBE_TIMEOUT
    try:
        with contextlib.ExitStack() as cleanup:
            connection = await member.take(PROBE_TIMEOUT, may_block=False)
            cleanup.callback(member.give_back, connection, True)
            connection.patience = PROBE_TIMEOUT
            connection.deadline = give_up

            # Not `awake`, by which a blocked loop would make a far member look near.
            sent = _clock.now()
            status = await connection.send(encode(member, timeline, "/v1/members/probe", {}, ""))
            body = await connection.read_all()
    except NotConnected, Broken:
        return Probed()

    try:
        response = decode(status, connection.headers, body, has_header=False)
        cost = _clock.now() - sent + int(response.get("leader_round_trip_us", 0)) / 1e6
        timeline.replaced.update(map(int, response.get("replaces", [])))
    except Mismatch as refusal:
        member.is_suspect = True
        return Probed(True, refusal=refusal)
    except (Fault, Error, ValueError, TypeError, OverflowError) as error:
        is_unimplemented = isinstance(error, Refused) and error.code == _UNIMPLEMENTED
        return Probed(True, is_unimplemented or status in _UNKNOWN_METHOD)
    return Probed(True, True, cost) if response.get("ready") else Probed(True, True, is_unready=True)
