"""The servers of one row, and the applications that use them."""

import asyncio
import contextlib
import dataclasses
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from candidates.application import Candidacy
from holders.drivers import CLOCK_OFFSET, Driver
from holders.history import Event, History, now, require
from holders.waiting import HARD_LIMIT
from launcher import Members, free_ports, post, url

#: The TTL of the applications' sessions, and their time limit for a call.
TTL = 6
TIMEOUT = 4


async def eventually(condition: Callable[[], object], text: str) -> None:
    """Wait for a condition, which may block. Rules that take a minute must fit into the limit."""
    end = now() + HARD_LIMIT
    while not await asyncio.to_thread(condition):
        require(now() < end, "stuck", text)
        await asyncio.sleep(0.25)


class Application:
    """A client of one library. Its election and its service have its name."""

    def __init__(self, driver: Driver, history: History, name: str, endpoints: str, ttl: int) -> None:
        self.driver = driver
        self.history = history
        self.name = name
        driver.histories[name] = history
        self.send("open", endpoints=endpoints, ttl=ttl, timeout=TIMEOUT, offset=CLOCK_OFFSET)

    def send(self, op: str, **fields: object) -> None:
        self.driver.send(op, client=self.name, **fields)

    def saw(self, kind: str, since: float = 0) -> list[Event]:
        return [event for event in self.history.of(self.name, kind) if event.time >= since]

    async def sees(self, kind: str, since: float = 0) -> Event:
        await eventually(lambda: self.saw(kind, since), f"{self.name} has no event '{kind}'")
        return self.saw(kind, since)[0]

    def stand(self, election: str = "") -> None:
        self.send("stand", job=self.name, **dataclasses.asdict(Candidacy(election or self.name)))

    async def resolve(self, service: str) -> int:
        """Resolve a service as for one request, and return the number of its instances."""
        count = len(self.history.of(self.name, "found", "unsure"))
        self.send("resolve", service=service)
        while len(results := self.history.of(self.name, "found", "unsure")) == count:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

        require(
            results[-1].kind == "found", "wrong-result", f"{self.name} cannot resolve: {results[-1].text}"
        )
        return results[-1].token


class Stage:
    """Two client addresses, at each of which a cluster of one member can run."""

    def __init__(self, programs: Path, row: str, drivers: dict[str, Driver]) -> None:
        self.programs = programs
        self.home = programs / row
        self.home.mkdir()
        self.drivers = drivers
        self.history = History()
        self.ports = free_ports(2)
        self.clusters: dict[str, Members] = {}
        self.applications: list[Application] = []

    def open(self, addresses: int = 1, ttl: int = TTL) -> list[Application]:
        """Create a client of each library, with so many endpoints."""
        endpoints = ",".join(f"127.0.0.1:{port}" for port in self.ports[:addresses])
        suffix = f"{self.home.name}-{len(self.applications)}"
        opened = [
            Application(driver, self.history, f"{kind}-{suffix}", endpoints, ttl)
            for kind, driver in self.drivers.items()
        ]
        self.applications += opened
        return opened

    async def start(self, name: str, *flags: str, at: tuple[int, ...] = (0,)) -> float:
        """Start the cluster with this name, at these addresses. Return the time just before."""
        cluster = self._cluster(name)
        cluster.ports = [self.ports[at[0]]]
        self.history.note("fault", f"cluster {name} starts")
        started = now()
        cluster.start(0, *flags, listen_client_urls=",".join(url(self.ports[index]) for index in at))
        await asyncio.to_thread(cluster.wait)
        return started

    def stop(self, name: str) -> None:
        self.clusters[name].close()
        self.history.note("fault", f"cluster {name} has stopped")

    def copy(self, stopped: str, name: str) -> None:
        """Give a new cluster the data directory of a stopped one."""
        self._cluster(name).peer_ports = self.clusters[stopped].peer_ports
        shutil.copytree(self.home / stopped, self.home / name)

    async def restore(self, backup: Path, name: str, *flags: str) -> None:
        peer = url(self._cluster(name).peer_ports[0])
        member = ["--name=m0", f"--initial-cluster=m0={peer}", f"--initial-advertise-peer-urls={peer}"]
        await self.run(
            "snapshot", "restore", str(backup), f"--data-dir={self.home / name / 'm0'}", *member, *flags
        )

    async def run(self, *arguments: str) -> None:
        """Run the command line, which must succeed."""
        process = await asyncio.create_subprocess_exec(
            self.programs / "tenure",
            *arguments,
            env={"TENURE_ENDPOINTS": url(self.ports[0])},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        require(process.returncode == 0, "setup", f"tenure {arguments} has failed: {output.decode()}")

    def call(self, path: str, **request: object) -> dict[str, Any]:
        """Send a request to the first address. A failure gives an empty response."""
        with contextlib.suppress(OSError):
            return post(self.ports[0], f"/v1/{path}", request)
        return {}

    async def register(self, service: str, identity: str, weight: int = 100) -> None:
        registration = {"service": service, "id": identity, "incarnation": 1, "ttl_s": 3600, "weight": weight}
        await eventually(
            lambda: self.call("registry/register", registration=registration, health="HEALTH_PASSING"),
            "cannot register",
        )

    async def lists(self, service: str, count: int) -> None:
        def has_all() -> bool:
            return (
                len(self.call("registry/lookup", services={"service": service}).get("instances", [])) == count
            )

        await eventually(has_all, f"{service} does not have {count} instances")

    def problems(self) -> set[str]:
        return {problem["code"] for problem in self.call("problems/list").get("problems", [])}

    def close(self) -> None:
        for application in self.applications:
            application.send("close")
        for cluster in self.clusters.values():
            cluster.close()

    def _cluster(self, name: str) -> Members:
        if name not in self.clusters:
            self.clusters[name] = Members(self.programs / "tenured", self.home / name, size=1)
        return self.clusters[name]
