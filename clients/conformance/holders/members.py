"""A cluster of three real members, and its faults."""

from __future__ import annotations

import contextlib
import itertools
import os
import posixpath
import signal
import socket
import subprocess
from pathlib import Path

from .api import Message, call_once
from .history import require
from .proxy import Connection, Link
from .waiting import attempts

MEMBERS = range(3)
MEMBER_FAULTS = ("pause-member", "kill-member", "isolate-member", "no-quorum")
#: Blocks of ports below the ephemeral range, so that a restarted member finds its own still free.
PORT_BLOCKS = range(17000, 19000, 8)


def reserve_ports() -> socket.socket:
    """Find a free block. The returned socket occupies its first port, which keeps other runs away."""
    for first in PORT_BLOCKS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", first)) as guard:
            for port in range(first + 1, first + PORT_BLOCKS.step):
                socket.create_server(("127.0.0.1", port)).close()
            return guard.dup()
    raise OSError(f"no free ports from {PORT_BLOCKS.start} to {PORT_BLOCKS.stop}")


def environment() -> dict[str, str]:
    """Return the environment without the user's settings for other clusters."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("TENURE_", "ETCD")) or name == "TENURE_RUNTIME_THREADS"
    }


def local_ports(pid: int) -> set[int]:
    """Return the local ports of a process's TCP sockets."""
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            files.add(os.readlink(descriptor))

    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {int(row[1].split(":")[1], 16) for row in rows if f"socket:[{row[9]}]" in files}


class Cluster:
    def __init__(self, binary: Path, home: Path) -> None:
        self.binary = binary
        self.home = home
        self.guard = reserve_ports()
        self.ports: list[int] = [self.guard.getsockname()[1] + 1 + member for member in MEMBERS]
        self.peer_ports = [port + len(MEMBERS) for port in self.ports]
        self.peers = Link()
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        #: Members that the orchestrator's own calls avoid.
        self.faulty: set[int] = set()
        self.turns = itertools.count()

    def start(self, member: int, *flags: str) -> None:
        """Start a member. Its peers reach it through `self.peers` if that link listens."""
        peers = [f"http://127.0.0.1:{port}" for port in self.peers.ports or self.peer_ports]
        command = [
            str(self.binary),
            f"--name=m{member}",
            f"--data-dir={self.home}/m{member}",
            f"--listen-client-urls=http://127.0.0.1:{self.ports[member]}",
            f"--advertise-client-urls=http://127.0.0.1:{self.ports[member]}",
            f"--listen-peer-urls=http://127.0.0.1:{self.peer_ports[member]}",
            f"--initial-advertise-peer-urls={peers[member]}",
            "--initial-cluster=" + ",".join(f"m{one}={peers[one]}" for one in MEMBERS),
            "--heartbeat-interval=200",
            "--log-segment-bytes=8MiB",
            *flags,
        ]

        self.home.mkdir(exist_ok=True)
        with (self.home / f"m{member}.log").open("a") as log:
            self.processes[member] = subprocess.Popen(command, stdout=log, stderr=log, env=environment())
        self.faulty.discard(member)

    def kill(self, member: int) -> None:
        self.faulty.add(member)
        process = self.processes.pop(member)
        process.kill()
        process.wait()

    def close(self) -> None:
        for member in list(self.processes):
            self.kill(member)
        self.peers.close()
        self.guard.close()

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
            if await call_once(self.ports[member], "/v3/kv/range", {"key": "AA=="}):
                return

    async def leader(self) -> int:
        async for _ in attempts("unavailable", "the cluster has no leader"):
            port = self.port()
            status = await call_once(port, "/v3/maintenance/status", {})
            if status and status.get("leader") == status["header"]["member_id"]:
                break
        return self.ports.index(port)

    def port(self) -> int:
        """Return the client ports of the healthy members in turn."""
        healthy = [self.ports[member] for member in MEMBERS if member not in self.faulty] or self.ports
        return healthy[next(self.turns) % len(healthy)]

    async def call(self, method: str, **request: object) -> Message:
        """Retry a call until a member responds. A relative `method` is below `/v1`."""
        async for _ in attempts("unavailable", f"no response to {method}"):
            if response := await call_once(self.port(), posixpath.join("/v1", method), request):
                break
        return response or {}
