"""A client under test, with the loads that the cases put on it."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Collection, Iterator

from holders.drivers import CliClient, Client, Job, LibraryClient
from holders.episode import Setup
from holders.history import History, Request, now, require
from holders.members import MEMBERS, Access, Cluster
from holders.proxy import Link
from holders.waiting import until

from .network import SiteLink

#: Seconds. No renewal falls into a case, so none is counted, and none finds a hung member first.
LONG_TTL = 300
#: Seconds. The only repeated calls of one `tenure lock` are its renewals.
RENEWING_TTL = 9
#: Seconds. Without it, the drivers would saturate the machine and make near members slow.
STEP_PAUSE = 0.25
SERIALS = itertools.count()


class Application:
    def __init__(self, client: Client, link: SiteLink, cluster: Cluster) -> None:
        self.client = client
        self.link = link
        self.cluster = cluster
        self.is_cli = isinstance(client, CliClient)
        self.holder: Job | None = None
        #: The slots of the next requests; 0 for a plain lock.
        self.slots: Iterator[int] = itertools.repeat(0)

    def request(self) -> Job:
        """Request the application's lock, to release it as soon as it is granted."""
        job = self.client.start(Request((self.client.name,), slot=next(self.slots)))
        job.order("finish")
        return job

    async def complete(self, job: Job) -> float:
        """Wait for the end of a job, and return its duration."""
        await job.reaches("done")
        require(job.saw("exit"), "error", f"{job.id} failed: {job.saw('log', 'crash', 'done')}")
        return job.saw("done")[0].time - job.saw("start")[0].time

    async def lock(self, times: int) -> list[float]:
        """Acquire and release in turn, and return the durations."""
        return [await self.complete(self.request()) for _ in range(times)]

    async def step(self) -> set[int]:
        """Let one process make more calls, and return the members that they went to."""
        before = len(self.link.calls)
        if self.is_cli:
            self.client.ttl = RENEWING_TTL
            holder = self.holder = self.holder or self.client.start(Request((self.client.name,)))
            await until(lambda: self.link.calls[before:] or holder.saw("done"), "stuck", "no renewal")
            require(not holder.saw("done"), "error", f"the holder ended: {holder.saw('log')}")
        else:
            await self.lock(1)
            await asyncio.sleep(STEP_PAUSE)
        return {self.cluster.ports.index(port) for port in self.link.calls[before:]}

    async def reach(self, members: Collection[int], within: float) -> int:
        """Make calls until they go to one of these members, and return how many went to others."""
        before = len(self.link.calls)
        deadline = now() + within
        while not (len(used := await self.step()) == 1 and used <= set(members)):
            require(now() < deadline, "slow-member", f"calls go to {used} instead of {members}")
        return sum(self.cluster.ports.index(port) not in members for port in self.link.calls[before:])

    async def stay(self, seconds: float) -> int:
        """Make calls that must go where the last one went, and return their number."""
        before = len(self.link.calls)
        member = self.cluster.ports.index(self.link.calls[-1])
        end = now() + seconds
        while now() < end:
            used = await self.step()
            require(used == {member}, "flap", f"calls moved from {member} to {used}")
        return len(self.link.calls) - before


@contextlib.asynccontextmanager
async def connect(
    setup: Setup, cluster: Cluster, kind: str, first: int, far: Collection[int] = (), extra: str = ""
) -> AsyncIterator[Application]:
    """Connect a client whose list of endpoints starts with the member `first`, and ends with `extra`."""
    link = SiteLink([cluster.ports[member] for member in far])
    access = await cluster.connect(link, [(first + offset) % len(MEMBERS) for offset in MEMBERS])
    if extra:
        access.endpoints += f",{extra}"

    with open_client(setup, kind, link, access, LONG_TTL) as client:
        yield Application(client, link, cluster)


@contextlib.contextmanager
def open_client(setup: Setup, kind: str, link: Link, access: Access, ttl: int) -> Iterator[Client]:
    common = (f"{kind}-{next(SERIALS)}", History(), link, access, ttl)

    client: Client
    if kind == "cli":
        client = CliClient(*common, setup.commands[kind])
    else:
        client = LibraryClient(*common, setup.drivers[kind], timeout=10)

    try:
        yield client
    finally:
        client.close()
        client.kill()
