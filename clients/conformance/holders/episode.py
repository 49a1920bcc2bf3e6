"""An episode: a few clients that contend for a name of their own, and what must hold in the end."""

import asyncio
import base64
import contextlib
import dataclasses
import itertools
import random
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

from .drivers import CliClient, Client, Driver, Job, LibraryClient
from .history import Event, Finding, History, Request, assume, now
from .members import Cluster
from .proxy import Link
from .resources import Entry, Resource
from .waiting import attempts

#: A TTL that outlasts every wait, so that no expiry hides a missing release.
LONG_TTL = 120
SERIALS = itertools.count(1)

Script = Callable[["Episode"], Awaitable[None]]


@dataclasses.dataclass
class Setup:
    """What the episodes of a run share."""

    home: Path
    seed: int
    #: The command of each selected driver.
    commands: dict[str, list[str]]
    drivers: dict[str, Driver] = dataclasses.field(default_factory=dict)

    def spawn(self, kind: str) -> Driver:
        return Driver(self.commands[kind], self.home / f"{kind}.log")

    @contextlib.contextmanager
    def running_drivers(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for kind in self.commands.keys() - {"cli"}:
                self.drivers[kind] = stack.enter_context(contextlib.closing(self.spawn(kind)))
            yield


class Episode:
    def __init__(self, setup: Setup, cluster: Cluster, name: str, attempt: int = 1) -> None:
        self.setup = setup
        self.cluster = cluster
        self.name = cluster.prefix + name
        #: From 1. Directed episodes multiply their TTLs by it, to succeed on a slow machine.
        self.attempt = attempt
        self.random = random.Random(f"{setup.seed} {self.name}")
        self.history = History()
        self.clients: list[Client] = []
        #: For a control: the rules that the checker must find broken.
        self.breaks: set[str] = set()

    @property
    def jobs(self) -> list[Job]:
        return [job for client in self.clients for job in client.jobs]

    def resource(self, mode: str, suffix: str = "") -> Resource:
        return Resource(self.cluster, self.history, self.name + suffix, mode)

    async def client(
        self,
        kind: str = "",
        ttl: int = 20,
        timeout: int = 10,
        private: bool = False,
        order: list[int] | None = None,
    ) -> Client:
        """Connect a client, by default of a random kind. A private one has its own process."""
        kind = kind or self.random.choice(list(self.setup.commands))
        link = Link()
        size = len(self.cluster.ports)
        access = await self.cluster.connect(link, order or self.random.sample(range(size), size))
        name = f"{kind}-{next(SERIALS)}"

        client: Client
        if kind == "cli":
            client = CliClient(name, self.history, link, access, ttl, self.setup.commands[kind])
        else:
            driver = self.setup.spawn(kind) if private else self.setup.drivers[kind]
            client = LibraryClient(name, self.history, link, access, ttl, driver, timeout)
            if private:
                client.processes.append(driver)
        self.clients.append(client)
        return client

    def job_of(self, entry: Entry) -> Job | None:
        return next((job for job in self.jobs if job.label in entry.labels.items()), None)

    async def hold(self, resource: Resource, client: Client | None = None, **options: Any) -> Job:
        """Start a job, and wait until its code runs."""
        client = client or await self.client()
        return await client.start(Request((resource.name,), resource.mode, **options)).running()

    async def enqueue(self, resource: Resource, client: Client | None = None, **options: Any) -> Job:
        """Start a job, and wait until the server lists it."""
        client = client or await self.client()
        job = client.start(Request((resource.name,), resource.mode, **options))
        await self.listed(job)
        return job

    async def entry(self, job: Job) -> Entry | None:
        resource = Resource(self.cluster, self.history, job.request.names[0], job.request.mode)
        return next((entry for entry in await resource.entries() if self.job_of(entry) is job), None)

    async def listed(self, job: Job, granted: bool = False) -> Entry:
        """Wait until the server lists a job, with `granted` as a holder."""
        async for _ in attempts("stuck", f"the server never {'granted' if granted else 'listed'} {job.id}"):
            entry = await self.entry(job)
            assume(entry or not (granted or job.saw("done")), f"{job.id} ended early")
            if entry and (entry.token or not granted):
                break
        assert entry
        return entry

    async def revoke(self, resource: Resource, action: str, holder: Entry, skip_delay: bool = False) -> None:
        """Take a grant away, and record what the checker may expect afterwards."""
        job = self.job_of(holder)
        if job and skip_delay:
            affected = job.client.jobs if action == "kill" else [job]
            # These two name no token, so they hit any job that leads by then.
            for one in self.jobs if action in ("transfer", "preempt") else affected:
                self.history.note("excused", action, one.id)

        await resource.revoke(action, holder, skip_delay, job.request.delay if job else 0, self.attempt)

    async def disagreement(self) -> tuple[str, str] | None:
        """Compare the server's holders and waiters with the jobs. Return a rule and a description."""
        modes = {name: job.request.mode for job in self.jobs for name in job.request.names}
        for name, mode in modes.items():
            running = {job for job in self.jobs if name in job.request.names and job.is_running()}
            for entry in await Resource(self.cluster, self.history, name, mode).entries():
                job = self.job_of(entry)
                if job is None or job.saw("done"):
                    return "leak", f"{name} still lists {entry}"
                if entry.token and job not in running:
                    return "unused-grant", f"{job.id} holds {name}, but its code does not run"
                if entry.asked and not job.saw("asked") and not job.request.scoped:
                    return "request-lost", f"{job.id} was never asked to release {name}"
                if entry.token:
                    running.remove(job)

            if running:
                return "never-told", f"{running.pop().id} still runs without {name}"
        return None

    async def agree(self) -> None:
        """Wait until the server and the drivers agree."""
        problem = None
        try:
            async for _ in attempts("stuck", "the server and the drivers disagree"):
                if not (problem := await self.disagreement()):
                    return
        except Finding as finding:
            raise (Finding(*problem) if problem and finding.rule == "stuck" else finding) from None

    async def drain(self) -> None:
        """Let every job take its turn. Nothing may be left, although the sessions stay open."""
        for job in self.jobs:
            job.order("finish")
        for job in self.jobs:
            await job.reaches("done")
        await self.agree()

    async def read_sets(self) -> None:
        """Record for the checker what has become of each write."""
        for job in self.jobs:
            if job.saw("read"):
                key = base64.b64encode(job.request.names[0].encode()).decode()
                response = await self.cluster.call("/v3/kv/range", key=key)
                value = "".join(base64.b64decode(pair["value"]).decode() for pair in response.get("kvs", []))
                revision = int(response["header"]["revision"])
                self.history.events.append(Event(now(), job.id, "set", revision, text=value))

    async def close(self) -> None:
        for job in self.jobs:
            job.order("finish")
        for client in self.clients:
            client.heal()
            client.close()

        try:
            # Most clients close their sessions in this time. The others' sessions expire.
            await asyncio.sleep(0.3)
        finally:
            for client in self.clients:
                client.link.close()
                for process in client.processes:
                    process.close()
