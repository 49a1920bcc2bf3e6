"""A Tenure cluster and the nodes of an example on loopback, and the means to break them."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dns.exception
import dns.resolver
import psutil
import psycopg
import tenure
from launcher import Members, free_ports, post
from relay import Relay

LSN_BITS = 46
PATIENCE_SECONDS = 120
UNAVAILABLE = (psycopg.OperationalError, ConnectionError, TimeoutError)


def wait_for[Value](subject: str, condition: Callable[[], Value | None]) -> Value:
    """Return the first true value of `condition`. A database that is unavailable counts as false."""
    give_up = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < give_up:
        with contextlib.suppress(*UNAVAILABLE):
            if value := condition():
                return value
        time.sleep(0.1)
    raise AssertionError(f"waited {PATIENCE_SECONDS} s for {subject}")


def send_signal(processes: list[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Node(ABC):
    """An agent with its database."""

    election: str
    script: Path
    #: The name of the database's processes.
    program: str

    def __init__(self, number: int, port: int, home: Path, environment: dict[str, str], relay: Relay) -> None:
        self.name = f"n{number}"
        self.host = f"127.0.0.{10 + number}"
        self.port = port
        self.directory = home / self.name
        self.log = home / f"{self.name}.log"
        self.command = [self.script, self.name, f"{self.host}:{port}", self.directory]
        #: The node's connections to Tenure pass through this.
        self.relay = relay
        self.environment = {**environment, "TENURE_ENDPOINTS": relay.endpoints}
        self.agent: psutil.Popen | None = None

    def start(self) -> None:
        with self.log.open("a") as log:
            self.agent = psutil.Popen(self.command, stdout=log, stderr=log, env=self.environment)

    def pause(self) -> list[psutil.Process]:
        """Stop all processes of the node, and return them with the agent first."""
        paused: list[psutil.Process] = []
        # A process may start another before it stops.
        while running := [one for one in (self.agent, *self.agent.children(True)) if one not in paused]:
            send_signal(running, signal.SIGSTOP)
            paused += running
        return paused

    def database(self) -> list[psutil.Process]:
        """Return the database's processes, with the main one first."""
        main = wait_for(self.program, lambda: self.child(self.program))
        return [main, *main.children()]

    def child(self, program: str) -> psutil.Process | None:
        for process in self.agent.children():
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.name() == program:
                    return process
        return None

    def pause_agent(self) -> list[psutil.Process]:
        """Stop all processes but the database's, and return those to resume."""
        paused = self.pause()
        send_signal(self.database(), signal.SIGCONT)
        return paused

    def destroy(self) -> None:
        """Kill the node and delete its directory."""
        processes = self.pause()
        self.kill()

        # The directory's lock, which makes the next start wait for the port, is deleted too.
        wait_for(f"the end of {self.name}", lambda: not any(one.is_running() for one in processes))
        shutil.rmtree(self.directory)

    def kill(self) -> None:
        """Kill all processes of the node at once."""
        if self.agent is not None:
            if self.agent.poll() is None:
                send_signal(self.pause(), signal.SIGKILL)
            self.agent.wait()
            self.agent = None

    @classmethod
    def connect_to_any(cls, _nodes: list[Node]) -> tuple[Node, Any] | None:
        """Let the database's client find the primary, if it can. Return the node and the connection."""
        return None

    @abstractmethod
    def connect(self) -> contextlib.AbstractContextManager[Any]:
        """Open a client's connection."""

    @abstractmethod
    def prepare(self) -> None:
        """Make the first primary ready for `write`."""

    @abstractmethod
    def write(self, connection: Any, row_id: int) -> int | None:
        """Write a row. Return the primary's epoch if the write is acknowledged."""

    @abstractmethod
    def read(self) -> set[int]:
        """Return the IDs of all rows."""

    @abstractmethod
    def count_standbys(self) -> int:
        """Return how many standbys can acknowledge this primary's writes."""

    @abstractmethod
    def is_waiting(self, connection: Any) -> bool:
        """Return whether a connection's write waits for a standby."""

    @abstractmethod
    def hold_back(self, standby: Node) -> None:
        """Keep this primary's further writes from a standby."""

    @abstractmethod
    def refuse_standbys(self) -> None:
        """Disconnect this primary's standbys, and refuse them for the rest of the term."""

    @abstractmethod
    def stall_copy(self, standby: Node, begin: Callable[[], None]) -> None:
        """Call `begin`, and return when the standby's copy of this primary is stuck midway."""


class Deployment:
    """All processes of a test, with their data and logs in `home`."""

    def __init__(self, server: Path, kind: type[Node], home: Path, members: int) -> None:
        self.name = kind.election
        self.members = Members(server, home, members)
        self.dns_port, port = free_ports(2)
        self.dns_hosts = ["127.0.0.1", "127.0.0.2", "127.0.0.3"][:members]
        path = f"{server.parent}:{os.environ['PATH']}"
        self.environment = {**os.environ, "TENURE_ENDPOINTS": self.members.endpoints, "PATH": path}
        self.all_nodes = [
            kind(number, port, home, self.environment, Relay(self.members.ports)) for number in range(1, 6)
        ]
        #: Those in the election's list.
        self.nodes = self.all_nodes[:3]
        self.client = tenure.Client(self.members.endpoints)
        self.election = self.client.election(self.name)

    def start(self) -> None:
        for number in range(len(self.members.names)):
            self.start_member(number)
        self.members.wait()

        self.list_replicas()
        for node in self.nodes:
            node.start()

    def start_member(self, number: int) -> None:
        self.members.start(number, listen_dns=f"{self.dns_hosts[number]}:{self.dns_port}")

    def close(self) -> None:
        for node in self.all_nodes:
            node.kill()
        self.client.close()
        self.members.close()

    def tenure(self, *arguments: str, status: int = 0) -> str:
        """Run the command line, and return its output and its messages."""
        command = ["tenure", *arguments]
        result = subprocess.run(
            command, capture_output=True, text=True, env=self.environment, timeout=PATIENCE_SECONDS
        )
        assert result.returncode == status, result
        return result.stdout + result.stderr

    def list_replicas(self, *flags: str) -> None:
        replicas = ",".join(node.name for node in self.nodes)
        self.tenure("policy", "election", self.name, "--replicas", replicas, *flags)

    def wait_for_lone_report(self, node: Node) -> None:
        """Wait until the election is vacant, with the final rank of this node only."""

        def has_reported() -> bool:
            state = post(self.members.ports[0], "/v1/elections/leader", {"name": self.name, "detail": True})
            reported = [one["id"] for one in state.get("candidates", []) if not one.get("report_missing")]
            return state.get("pause") == "QUORUM" and reported == [node.name]

        wait_for(f"a vacancy with the report of {node.name}", has_reported)

    def node(self, name: str) -> Node:
        return next(node for node in self.all_nodes if node.name == name)

    def standbys(self) -> list[Node]:
        """Return the waiting candidates, in the order in which they would be elected."""
        return [self.node(one.id) for one in self.election.candidates()]

    def wait_until_complete(self) -> Node:
        """Wait for a primary whose listed standbys all stream and are eligible, and return the primary."""

        def primary() -> Node | None:
            leader = self.election.leader()
            candidates = self.election.candidates()
            if leader is None or len(candidates) != len(self.nodes) - 1:
                return None
            # A standby with a rank of an earlier term may still be about to report its restart.
            if any(one.ineligible or one.rank >> LSN_BITS < leader.epoch for one in candidates):
                return None

            node = self.node(leader.id)
            return node if node.count_standbys() == len(candidates) else None

        return wait_for("a primary with all standbys", primary)

    def resolve_primary(self) -> Node | None:
        """Return the node at the address of the election's DNS name."""
        resolver = dns.resolver.Resolver(configure=False)
        resolver.port = self.dns_port
        resolver.nameservers = self.dns_hosts
        resolver.timeout = 0.5
        name = ".".join(reversed(self.name.split("/")))
        try:
            address = resolver.resolve(f"{name}.leader.tenure.", "A", lifetime=2)[0].address
        except dns.exception.DNSException:
            return None
        return next(node for node in self.all_nodes if node.host == address)
