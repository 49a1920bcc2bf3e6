"""A cluster of three real members, and its faults."""

import contextlib
import dataclasses
import itertools
import os
import posixpath
import signal
from collections.abc import AsyncIterator
from pathlib import Path

from launcher import Members

from .api import Message, call_once
from .history import require
from .proxy import Connection, Link
from .waiting import attempts, until

MEMBERS = range(3)
MEMBER_FAULTS = ("pause-member", "kill-member", "isolate-member", "no-quorum")


def environment() -> dict[str, str]:
    """Return the environment without the user's settings for other clusters and for proxies."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("TENURE_", "ETCD")) or name == "TENURE_RUNTIME_THREADS"
        if not name.lower().endswith("_proxy")
    }


def local_ports(pid: int) -> set[int]:
    """Return the local ports of a process's TCP sockets."""
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            files.add(os.readlink(descriptor))

    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {int(row[1].split(":")[1], 16) for row in rows if f"socket:[{row[9]}]" in files}


@dataclasses.dataclass
class Access:
    """How a client reaches its cluster. The names are those of the CLI's flags."""

    endpoints: str
    cacert: str = ""
    user: str = ""
    password: str = ""

    def settings(self) -> dict[str, str]:
        return {name: value for name, value in dataclasses.asdict(self).items() if value}


class Cluster(Members):
    def __init__(self, binary: Path, home: Path, size: int = len(MEMBERS)) -> None:
        super().__init__(binary, home, size, env=environment())
        #: Starts the names of all episodes in this cluster, and so those of their locks and keys.
        self.prefix = ""
        self.peers = Link()
        #: Members that the orchestrator's own calls avoid.
        self.faulty: set[int] = set()
        self.turns = itertools.count()

    def advertised_peer_ports(self) -> list[int]:
        return self.peers.ports or self.peer_ports

    def start(self, number: int, *flags: str, **settings: object) -> None:
        super().start(number, "--heartbeat-interval=200", "--log-segment-bytes=8MiB", *flags, **settings)
        self.faulty.discard(number)

    def kill(self, number: int) -> None:
        self.faulty.add(number)
        super().kill(number)

    async def stop(self, number: int) -> None:
        self.faulty.add(number)
        process = self.processes[number]
        process.terminate()
        await until(lambda: process.poll() is not None, "stuck", f"member {number} does not stop")
        del self.processes[number]

    def close(self) -> None:
        super().close()
        self.peers.close()

    async def connect(self, link: Link, order: list[int]) -> Access:
        """Lead a client's link to the members, which the client lists in this order."""
        await link.listen([self.ports[member] for member in order])
        return Access(link.endpoints())

    @contextlib.asynccontextmanager
    async def under_pressure(self) -> AsyncIterator[None]:
        """Keep the quota full during the block, in a subclass that has one."""
        yield

    def inject(self, fault: str, member: int) -> None:
        self.faulty.add(member)
        if fault == "pause-member":
            self.processes[member].send_signal(signal.SIGSTOP)
        elif fault == "kill-member":
            self.kill(member)
        elif fault == "isolate-member":
            self.peers.inject("discard", lambda connection: self.involves(member, connection))
        else:
            self.peers.inject("discard")

    def involves(self, member: int, connection: Connection) -> bool:
        if connection.target == self.peer_ports[member]:
            return True
        return connection.client.get_extra_info("peername")[1] in local_ports(self.processes[member].pid)

    async def heal(self) -> None:
        """End all faults, start the members that do not run, and wait until each one serves."""
        self.peers.heal()
        for member in MEMBERS:
            if member in self.processes:
                self.processes[member].send_signal(signal.SIGCONT)
            else:
                self.start(member)

        for member in MEMBERS:
            await self.serving(member)
        self.faulty.clear()

    async def serving(self, member: int) -> None:
        async for _ in attempts("unavailable", f"member {member} does not serve"):
            code = self.processes[member].poll()
            require(code is None, "crash", f"member {member} in {self.home} exited with code {code}")
            if await self.ask(self.ports[member], "/v3/kv/range", {"key": "AA=="}):
                return

    async def leader(self) -> int:
        async for _ in attempts("unavailable", "the cluster has no leader"):
            port = self.port()
            status = await self.ask(port, "/v3/maintenance/status", {})
            if status and status.get("leader") == status["header"]["member_id"]:
                break
        return self.ports.index(port)

    def port(self) -> int:
        """Return the client ports of the healthy members in turn."""
        healthy = [self.ports[member] for member in MEMBERS if member not in self.faulty] or self.ports
        return healthy[next(self.turns) % len(healthy)]

    async def ask(self, port: int, path: str, request: Message, limit: float = 10) -> Message | None:
        """Make one attempt of a call. A subclass may authenticate it."""
        return await call_once(port, path, request, limit)

    async def call(self, method: str, **request: object) -> Message:
        """Retry a call until a member responds. A relative `method` is below `/v1`."""
        async for _ in attempts("unavailable", f"no response to {method}"):
            if response := await self.ask(self.port(), posixpath.join("/v1", method), request):
                break
        return response or {}
