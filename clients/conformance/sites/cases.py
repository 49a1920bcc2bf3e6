"""The cases. Each runs for all drivers at once, and returns its figures for one of them."""

import asyncio
import contextlib
import functools
import itertools
import tempfile
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import NamedTuple

from holders.episode import Setup
from holders.history import Request, now, require
from holders.members import MEMBERS, Cluster
from holders.proxy import Connection, Link
from holders.waiting import attempts, until

from .application import Application, connect, open_client

#: Seconds. It allows for a member that is avoided after an error, but not for the survey of each minute.
MOVE_LIMIT = 40
#: Seconds. Both are below the timeouts by which a client would leave without probes.
FOLLOWER_PAUSE_LIMIT = 2.5
LEADER_PAUSE_LIMIT = 4.0
#: Seconds, as in slow_disk.c.
SYNC_DELAY = 0.3
EXTRA_CALLS_SHARE = 0.2
DEFAULT_TTL = 15
#: Seconds after a grant for which a balancer chooses its silent backend. This covers two attempts to renew.
SILENT_SECONDS = 9
#: Unix seconds.
FIRST_SLOT = 1_700_000_000
SPLIT_ERROR = "the endpoints lead to two clusters"


class Stage:
    """What the drivers share during one case."""

    def __init__(self, setup: Setup, cluster: Cluster, kinds: list[str], leader: int, scale: int) -> None:
        self.setup = setup
        self.cluster = cluster
        self.leader = leader
        self.followers = [(leader + offset) % len(MEMBERS) for offset in (1, 2)]
        #: Multiplies the lengths of the loads.
        self.scale = scale
        self.cleanup = contextlib.AsyncExitStack()
        #: The drivers that have neither failed nor reached the change.
        self.preparing = set(kinds)
        self.change: asyncio.Future[None] | None = None

    async def connect(self, kind: str, first: int, far: Collection[int] = (), extra: str = "") -> Application:
        connecting = connect(self.setup, self.cluster, kind, first, far, extra)
        return await self.cleanup.enter_async_context(connecting)

    async def together(self, kind: str, change: Callable[[], Awaitable[None]]) -> None:
        """Wait for the other drivers, and change the cluster once for all."""
        self.preparing.discard(kind)
        await until(lambda: not self.preparing, "stuck", "other drivers are not ready")
        self.change = self.change or asyncio.ensure_future(change())
        await self.change

    async def move_leader(self) -> None:
        ports = self.cluster.ports
        async for _ in attempts("unavailable", "the leader does not change"):
            if (leader := await self.cluster.leader()) == self.followers[1]:
                return
            if status := await self.cluster.ask(ports[self.followers[1]], "/v3/maintenance/status", {}):
                request = {"targetID": status["header"]["member_id"]}
                await self.cluster.ask(ports[leader], "/v3/maintenance/transfer-leadership", request)

    async def hang(self, member: int) -> None:
        self.cluster.inject("pause-member", member)

    async def slow_down_disks(self) -> None:
        switch = self.cluster.home / "slow-disk"
        switch.touch()
        self.cleanup.callback(switch.unlink)


async def distance(stage: Stage, kind: str) -> str:
    """One client is at the first leader's site, and one at a fourth site. Both start at a far follower."""
    first, successor = stage.followers
    local = await stage.connect(kind, first, far=stage.followers)
    remote = await stage.connect(kind, first, far=MEMBERS)
    found = await asyncio.gather(*(one.reach([stage.leader], MOVE_LIMIT) for one in (local, remote)))

    # For the local client, its own member and the new leader are then equally fast.
    await stage.together(kind, stage.move_leader)
    followed, _ = await asyncio.gather(
        remote.reach([successor], MOVE_LIMIT), local.reach([stage.leader, successor], MOVE_LIMIT)
    )
    stayed = await asyncio.gather(*(one.stay(5 * stage.scale) for one in (local, remote)))
    return (
        f"at the fastest member after {max(found)} calls, at a new leader after {followed}; "
        f"no move in {sum(stayed)} more"
    )


async def one_site(stage: Stage, kind: str) -> str:
    """A client that is near all members stays with a follower."""
    # Rust starts at a random member.
    async for _ in attempts("flap", "the client never starts at a follower"):
        application = await stage.connect(kind, stage.followers[0])
        if stage.leader not in await application.step():
            break

    calls = await application.stay(4 * stage.scale)
    return f"no move in {calls} calls, with {application.link.probes} probes"


async def hung_member(stage: Stage, kind: str, is_leader: bool) -> str:
    """The client's own member hangs between two locks."""
    victim = stage.leader if is_leader else stage.followers[0]
    # Until then the others are far, so that a busy machine causes no move.
    application = await stage.connect(kind, victim, far=set(MEMBERS) - {victim})
    await application.lock(1 if application.is_cli else 8)

    await stage.together(kind, functools.partial(stage.hang, victim))
    application.link.far = ()
    is_affected = application.is_cli or application.link.calls[-1] == stage.cluster.ports[victim]
    require(is_affected, "flap", "the client left its member before that hung")

    pause = max(await application.lock(2))
    limit = LEADER_PAUSE_LIMIT if is_leader else FOLLOWER_PAUSE_LIMIT
    require(pause < limit, "pause", f"a lock took {pause:.2f} s; the limit is {limit} s")
    return f"the longest lock took {pause:.2f} s"


async def silent_backend(stage: Stage, kind: str) -> str:
    """The client's only address is a balancer, which keeps sending it to a dead machine for a while."""
    link = Link()
    access = await stage.cluster.connect(link, [stage.leader])
    client = stage.cleanup.enter_context(open_client(stage.setup, kind, link, access, DEFAULT_TTL))
    holder = await client.start(Request((client.name,))).running()

    silent: set[Connection] = set()
    earlier = len(link.connections)
    recovery = now() + SILENT_SECONDS

    def is_silent(connection: Connection) -> bool:
        if now() < recovery:
            silent.add(connection)
        return connection in silent

    link.inject("discard", is_silent)
    await asyncio.sleep(SILENT_SECONDS + DEFAULT_TTL)
    require(holder.is_running(), "lost", f"the holder lost its lock after {len(silent)} silent connections")
    return (
        f"the lock outlasted {earlier} existing and {len(silent) - earlier} new connections that were silent"
    )


class Traffic(NamedTuple):
    calls: int
    probes: int

    def __str__(self) -> str:
        return f"{self.calls} calls and {self.probes} probes"


async def count(application: Application, load: Awaitable[object]) -> Traffic:
    link = application.link
    before = Traffic(len(link.calls), link.probes)
    await load
    return Traffic(len(link.calls) - before.calls, link.probes - before.probes)


def limit_extra_calls(usual: Traffic, slow: Traffic) -> str:
    extra = sum(slow) - sum(usual)
    figures = f"{slow} instead of {usual}: {extra / sum(usual):+.0%}"

    # Probes of the usual load must not hide repeated calls.
    counted = slow.calls + max(slow.probes - usual.probes, 0)
    require(counted <= usual.calls * (1 + EXTRA_CALLS_SHARE), "storm", figures)
    return figures


async def slow_disk(stage: Stage, kind: str, is_scheduled: bool) -> str:
    """All disks become slow under a client that is used to fast ones."""
    application = await stage.connect(kind, stage.leader)
    if is_scheduled:
        application.slots = itertools.count(FIRST_SLOT)
    jobs = (3 if application.is_cli or is_scheduled else 8) * stage.scale
    await application.lock(3)
    usual = await count(application, application.lock(jobs))

    async def lock_slowly() -> None:
        require(min(await application.lock(jobs)) >= SYNC_DELAY, "environment", "the disks are not slow")

    await stage.together(kind, stage.slow_down_disks)
    return limit_extra_calls(usual, await count(application, lock_slowly()))


async def long_queue(stage: Stage, kind: str) -> str:
    """The same queue waits for a holder that releases at once, and for one that takes its time."""
    application = await stage.connect(kind, stage.leader)
    name = application.client.name
    waiters = 2 if application.is_cli else 8

    async def queue(seconds: float) -> None:
        holder = await application.client.start(Request((name,))).running()
        jobs = [application.request() for _ in range(waiters)]
        async for _ in attempts("stuck", "the queue does not fill"):
            lock = await stage.cluster.call("locks/inspect", name=name)
            if len(lock.get("waiters", [])) == waiters:
                break

        await asyncio.sleep(seconds)
        holder.order("finish")
        for job in (holder, *jobs):
            await application.complete(job)

    await application.lock(3)
    usual = await count(application, queue(0))
    return limit_extra_calls(usual, await count(application, queue(3 * stage.scale)))


async def cluster_id(cluster: Cluster) -> str:
    async for _ in attempts("unavailable", "the cluster does not serve"):
        if response := await cluster.ask(cluster.ports[0], "/v3/kv/range", {"key": "AA=="}):
            break
    assert response
    return f"{int(response['header']['cluster_id']):x}"


async def two_clusters(stage: Stage, kind: str) -> str:
    """The last endpoint is down at first, and then a member that has founded a cluster of its own."""
    stray = Cluster(Path(stage.cluster.program), Path(tempfile.mkdtemp(dir=stage.setup.home)), size=1)
    stage.cleanup.callback(stray.close)
    sound = await stage.connect(kind, stage.leader, extra=stray.endpoints)
    await sound.lock(3)

    stray.start(0)
    ids = [await cluster_id(cluster) for cluster in (stage.cluster, stray)]
    mixed = await stage.connect(kind, stage.leader, extra=stray.endpoints)
    refused = mixed.request()

    def error() -> str:
        return " ".join(event.text for event in refused.saw("log", "done"))

    # The command line prints the error, and keeps trying.
    await until(lambda: SPLIT_ERROR in error() or refused.saw("enter", "done"), "silent", "no error")
    require(not refused.saw("enter"), "split", "a lock was granted although two clusters serve")
    parts = [SPLIT_ERROR, stray.endpoints, *ids]
    require(all(part in error() for part in parts), "silent", f"{error()!r} lacks one of {parts}")

    # The error names the client's own cluster first. Some clients start at a random endpoint.
    if error().index(ids[1]) < error().index(ids[0]):
        return "refused at the stray member"
    stray.close()
    await mixed.lock(1)
    return "refused until the stray member stopped"


CASES: dict[str, Callable[[Stage, str], Awaitable[str]]] = {
    "distance": distance,
    "slow-disk": functools.partial(slow_disk, is_scheduled=False),
    "slow-disk-job": functools.partial(slow_disk, is_scheduled=True),
    "long-queue": long_queue,
    "one-site": one_site,
    "two-clusters": two_clusters,
    "silent-backend": silent_backend,
    "hung-follower": functools.partial(hung_member, is_leader=False),
    "hung-leader": functools.partial(hung_member, is_leader=True),
}
