"""Directed episodes in which a holder writes under its guard after it has been replaced."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from .clocks import ClockedCluster
from .directed import WINDOW
from .drivers import Client, Job
from .episode import Episode, Script
from .history import assume, require
from .proxy import DROP_PACKETS
from .waiting import until

OUTCOMES = ("wrote", "refused", "unsure")
CLOCK_JUMPS = "all/late-write-clock-jumps"
JUMP_SECONDS = 100_000


def writers(kinds: Iterable[str]) -> list[str]:
    """Omit the CLI. It leaves writes to its command, which does not outlive the grant."""
    return [kind for kind in kinds if kind != "cli"]


async def written(job: Job) -> None:
    """Wait for the outcome of a job's write, which may follow the end of the job."""
    await until(lambda: job.saw(*OUTCOMES, "crash"), "stuck", f"the write of {job.id} never returned")


async def late_write(fault: str, mode: str, kind: str, episode: Episode, unguarded: bool = False) -> None:
    """A holder reads the set, and is paused, cut off or killed. Its write arrives after its successor's."""
    resource = episode.resource(mode)
    pause = 2 * episode.attempt
    client = await episode.client(kind, ttl=3 * episode.attempt, private=True)
    other = await episode.client(kind)
    holder = await episode.hold(resource, client, write_after=pause, unguarded=unguarded)
    await until(lambda: holder.saw("read", *OUTCOMES), "stuck", f"{holder.id} never read the set")

    await client.inject("pause-driver" if fault == "paused" else "hold-requests")
    if fault != "paused":
        # Lets the write reach the proxy, which delivers it on healing.
        await asyncio.sleep(pause + WINDOW / 4)
    if fault == "killed":
        client.kill()
    assume(holder.saw("read") and not holder.saw("wrote"), "the fault missed the write")

    successor = await episode.hold(resource, other, write_after=0)
    await written(successor)
    client.heal()
    if fault != "killed":
        await written(holder)
    if fault == "paused":
        assume(holder.saw("wrote" if unguarded else "refused"), "the write was early, or got no response")
    else:
        await asyncio.sleep(WINDOW)
    assume(successor.saw("wrote"), "the successor's write was not acknowledged")


async def without_guard(episode: Episode) -> None:
    """The control: unless this loses the successor's write, the other episodes prove nothing."""
    episode.breaks = {"lost-write", "unfenced"}
    await late_write("paused", "exclusive", "blocking", episode, unguarded=True)


async def late_writes_of_all(episode: Episode, fault: Callable[[list[Client]], Awaitable[None]]) -> None:
    """A holder of each library reads its set. `fault` makes them lose their locks before they write."""
    cluster = episode.cluster
    leader = await cluster.leader()
    followers = [member for member in range(len(cluster.ports)) if member != leader]
    kinds = writers(episode.setup.commands)
    resources = [episode.resource("exclusive", f"-{kind}") for kind in kinds]
    clients = [await episode.client(kind, 4 * episode.attempt, order=[leader]) for kind in kinds]
    pause = 3 * episode.attempt

    holders = await asyncio.gather(
        *map(partial(episode.hold, write_after=pause), resources, clients, strict=True)
    )
    await until(lambda: all(job.saw("read", *OUTCOMES) for job in holders), "stuck", "a set was never read")
    await fault(clients)
    assume(not any(job.saw("wrote") for job in holders), "the fault missed a write")

    rivals = [await episode.client(kind, order=followers) for kind in kinds]
    successors = await asyncio.gather(
        *map(partial(episode.hold, write_after=0), resources, rivals, strict=True)
    )
    await asyncio.gather(*map(written, successors))

    for client in clients:
        client.heal()
    await cluster.heal()
    await asyncio.gather(*map(written, holders))
    await asyncio.sleep(WINDOW)
    assume(all(job.saw("wrote") for job in successors), "a successor's write was not acknowledged")


async def partition(episode: Episode) -> None:
    """The holders are left alone with the Raft leader, and no packet passes between it and the others."""
    cluster = episode.cluster

    async def cut_off_leader(clients: list[Client]) -> None:
        leader = await cluster.leader()
        assume(
            all(client.link.reached == {cluster.ports[leader]} for client in clients), "the leader changed"
        )
        cluster.faulty.add(leader)
        cluster.peers.inject(DROP_PACKETS, partial(cluster.involves, leader))
        episode.history.note("fault", f"{DROP_PACKETS} of member {leader}")

    try:
        await late_writes_of_all(episode, cut_off_leader)
    finally:
        await cluster.heal()


async def clock_jump(seconds: int, episode: Episode) -> None:
    """The holders are cut off, and the members' wall clocks jump.

    If a jump ahead expired their sessions, the successors would overlap with them. If a jump back
    extended their sessions, the successors would never start.
    """
    cluster = episode.cluster
    assert isinstance(cluster, ClockedCluster)
    cluster.shift_clock(0)

    async def jump(clients: list[Client]) -> None:
        for client in clients:
            await client.inject("hold-requests")
        cluster.shift_clock(seconds)
        episode.history.note("fault", f"the clocks jump by {seconds} s")

    await late_writes_of_all(episode, jump)

    lock = await cluster.call("locks/inspect", name=episode.jobs[-1].request.names[0])
    assume(lock.get("holders"), "the last successor has lost its lock")
    shift = int(lock["holders"][0]["since_unix_ms"]) / 1000 - time.time()
    require(abs(shift - seconds) < JUMP_SECONDS / 10, "environment", f"the clocks jumped by {shift:.0f} s")


#: These need a `ClockedCluster` of their own.
MEMBER_SCRIPTS: dict[str, Script] = {
    "all/late-write-partition": partition,
    f"{CLOCK_JUMPS}-ahead": partial(clock_jump, JUMP_SECONDS),
    f"{CLOCK_JUMPS}-back": partial(clock_jump, -JUMP_SECONDS),
}


def scripts(kind: str) -> dict[str, Script]:
    faults = ("paused", "cut-off", "killed") if writers([kind]) else ()
    control: dict[str, Script] = (
        {"blocking/late-write-unguarded": without_guard} if kind == "blocking" else {}
    )
    return control | {
        f"{kind}/late-write-{fault}-{noun}": partial(late_write, fault, mode, kind)
        for fault in faults
        for noun, mode in (("lock", "exclusive"), ("term", "term"))
    }
