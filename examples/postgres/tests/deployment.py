"""Three Tenure members and three nodes of the example on loopback, and the means to break them."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import dns.exception
import dns.resolver
import psutil
import psycopg
import tenure
from launcher import Members, free_ports

ELECTION = "db/main"
LSN_BITS = 46
PATIENCE_SECONDS = 60

Value = TypeVar("Value")


def wait_for(subject: str, condition: Callable[[], Value | None]) -> Value:
    """Return the first true value of `condition`. A database that is unavailable counts as false."""
    give_up = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < give_up:
        with contextlib.suppress(psycopg.OperationalError):
            if value := condition():
                return value
        time.sleep(0.1)
    raise TimeoutError(f"waited {PATIENCE_SECONDS} s for {subject}")


def send_signal(processes: list[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


class Node:
    """A process of node.py, the agent, with its PostgreSQL."""

    def __init__(self, number: int, port: int, home: Path, script: Path, endpoints: str) -> None:
        self.name = f"n{number}"
        self.host = f"127.0.0.{10 + number}"
        self.port = port
        self.log = home / f"{self.name}.log"
        self.command = [sys.executable, "-B", script, self.name, f"{self.host}:{port}", home / self.name]
        self.environment = {**os.environ, "TENURE_ENDPOINTS": endpoints}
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

    def kill(self) -> None:
        """Kill all processes of the node at once."""
        if self.agent is not None:
            send_signal(self.pause(), signal.SIGKILL)
            self.agent.wait()
            self.agent = None

    def connect(self, **options: str) -> psycopg.Connection[Any]:
        return psycopg.connect(
            host=self.host, port=self.port, user="postgres", autocommit=True, connect_timeout=2, **options
        )

    def select(self, sql: str, *parameters: object) -> list[Any]:
        """Return the first column of a query's result."""
        with self.connect() as connection:
            return [row[0] for row in connection.execute(sql, parameters)]


class Deployment:
    """All processes of a test, with their data and logs in `home`."""

    def __init__(self, server: Path, script: Path, home: Path) -> None:
        self.command_line = server.with_name("tenure")
        self.members = Members(server, home)
        self.dns_port, port = free_ports(2)
        self.dns_hosts = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
        self.nodes = [Node(number, port, home, script, self.members.endpoints) for number in (1, 2, 3)]
        self.client = tenure.Client(self.members.endpoints)
        self.election = self.client.election(ELECTION)

    def start(self) -> None:
        for number in range(3):
            self.start_member(number)
        self.members.wait()

        self.tenure("policy", "election", ELECTION, "--settle", "2s")
        for node in self.nodes:
            node.start()

    def start_member(self, number: int) -> None:
        self.members.start(number, listen_dns=f"{self.dns_hosts[number]}:{self.dns_port}")

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
        self.client.close()
        self.members.close()

    def tenure(self, *arguments: str) -> None:
        command = [self.command_line, *arguments, "--endpoints", self.members.endpoints]
        subprocess.run(command, stdout=subprocess.DEVNULL, timeout=PATIENCE_SECONDS, check=True)

    def node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def standbys(self) -> list[Node]:
        """Return the waiting candidates, in the order in which they would be elected."""
        return [self.node(one.id) for one in self.election.candidates()]

    def wait_until_complete(self) -> Node:
        """Wait for a primary with two standbys that stream and are eligible, and return the primary."""

        def primary() -> Node | None:
            leader = self.election.leader()
            candidates = self.election.candidates()
            if leader is None or len(candidates) != 2:
                return None
            # A standby with a rank of an earlier term may still be about to report its restart.
            if any(one.ineligible or one.rank >> LSN_BITS < leader.epoch for one in candidates):
                return None

            node = self.node(leader.id)
            streaming = "SELECT pid FROM pg_stat_replication WHERE state = 'streaming' AND sync_priority > 0"
            return node if len(node.select(streaming)) == 2 else None

        return wait_for("a primary with two standbys", primary)

    def resolve_primary(self) -> Node | None:
        """Return the node at the address of the election's DNS name."""
        resolver = dns.resolver.Resolver(configure=False)
        resolver.port = self.dns_port
        resolver.nameservers = self.dns_hosts
        resolver.timeout = 0.5
        try:
            address = resolver.resolve("main.db.leader.tenure.", "A", lifetime=2)[0].address
        except dns.exception.DNSException:
            return None
        return next(node for node in self.nodes if node.host == address)
