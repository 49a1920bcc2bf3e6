"""The members that a client can reach: one for each IP address of each endpoint."""

from collections.abc import Callable, Container

from .. import _clock
from .._callbacks import log
from .host import Host, Spawn
from .options import Options
from .pool import Pool

#: Seconds for which errors elsewhere do not lead back to a silent member. It may have been the leader,
#: and then the others fail until they have elected one.
_AVOID_SILENT = 2.0


class Members:
    """The members in the order in which they are tried. Their number changes with name lookups."""

    def __init__(self, options: Options, spawn: Spawn, on_outage: Callable[[], None]) -> None:
        self._on_outage = on_outage
        self.is_closed = False
        self._options = options
        #: A pool outlives its address, as it may still have connections.
        self._pools: dict[Host, list[Pool]] = {Host(address, spawn): [] for address in options.addresses}
        self._first_host = next(iter(self._pools))
        #: The member that receives all new requests.
        self.current = self.all()[0]
        #: Successful calls since the last move.
        self.successes = 0

    def all(self) -> list[Pool]:
        """Return the members. A name counts as one until it is resolved."""
        members = []
        for host, pools in self._pools.items():
            count = max(len(host.ips), 1)
            while len(pools) < count:
                pools.append(Pool(host, len(pools), self._options))
            members += pools[:count]
        return members

    @property
    def suspects(self) -> list[Pool]:
        """The members that may belong to another cluster. Safe to read from any thread."""
        in_use = (pools[: len(host.ips) or 1] for host, pools in self._pools.items())
        return [pool for pools in in_use for pool in pools if pool.is_suspect]

    def count_servers(self) -> int:
        """Return the number of addresses. Of a name with both IP versions, only one version counts."""
        return sum(map(_count_servers, self._pools))

    def is_covered_by(self, members: Container[Pool]) -> bool:
        """Return whether `members` has all addresses of each endpoint, in one IP version at least."""
        return all(
            sum(pool in members for pool in pools) >= _count_servers(host)
            for host, pools in self._pools.items()
        )

    @property
    def may_be_several(self) -> bool:
        """Whether there may be another member than the current one."""
        return len(self._pools) > 1 or len(self._first_host.ips) != 1

    @property
    def has_choice(self) -> bool:
        """Whether to send probes. After closing, nothing would end their tasks."""
        return self.may_be_several and not self.is_closed

    def resolve_ahead(self) -> None:
        """Look up the names of the other members, as DNS may be down when a failover needs them."""
        for host, pools in self._pools.items():
            if self.current not in pools:
                host.resolve_ahead()

    def move(self, target: Pool, reason: str) -> None:
        """Send new requests, streams and waiting calls to `target`."""
        previous = self.current
        if target is not previous:
            log.debug("moving from %s to %s: %s", previous.address.text, target.address.text, reason)
            self.current = target
            self.successes = 0
            previous.announce_move()

    def leave_failed(self, member: Pool) -> None:
        """Move to the next member, unless the client has already left this one."""
        others = self._following()
        since = _clock.now() - _AVOID_SILENT
        candidates = [other for other in others if other.silent_at < since] or others or [member]
        self._leave(member, candidates[0], "a request has failed")

    def leave_silent(self, member: Pool, target: Pool) -> None:
        """Move to `target`, unless the client has already left `member`, and tell the attempts there."""
        self._leave(member, target, "the member is silent")
        member.announce_silence()

    def skip(self, unusable: Container[Pool]) -> Pool:
        """Move on to a usable member, if there is one, and return the current member."""
        if self.current in unusable:
            usable = (member for member in self._following() if member not in unusable)
            self.move(next(usable, self.current), "the member is unusable")
        return self.current

    def _leave(self, member: Pool, target: Pool, reason: str) -> None:
        member.close_idle()
        if member is self.current:
            member.failed_at = _clock.now()
            self._on_outage()
            self.move(target, reason)

    def _following(self) -> list[Pool]:
        """Return the other members, beginning after the current one."""
        members = self.all()
        if self.current not in members:
            return members
        index = members.index(self.current)
        return members[index + 1 :] + members[:index]

    def close(self) -> None:
        """Close all connections, which fails the requests on them."""
        self.is_closed = True
        for pools in self._pools.values():
            for pool in pools:
                pool.close()


def _count_servers(host: Host) -> int:
    ipv6 = sum(":" in ip for ip in host.ips)
    return max(ipv6, len(host.ips) - ipv6, 1)
