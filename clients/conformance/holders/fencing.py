"""Directed episodes in which a holder writes under its guard after it has been replaced."""

from __future__ import annotations

import asyncio
from functools import partial

from .directed import WINDOW
from .drivers import Job
from .episode import Episode, Script
from .history import assume
from .waiting import until

OUTCOMES = ("wrote", "refused", "unsure")


async def written(job: Job) -> None:
    """Wait for the outcome of a job's write, which may follow the end of the job."""
    await until(lambda: job.saw(*OUTCOMES, "crash"), "stuck", f"the write of {job.id} never returned")


async def late_write(fault: str, mode: str, kind: str, episode: Episode) -> None:
    """A holder reads the set, and is paused, cut off or killed. Its write arrives after its successor's."""
    resource = episode.resource(mode)
    pause = 2 * episode.attempt
    client = await episode.client(kind, ttl=3 * episode.attempt, private=True)
    other = await episode.client(kind)
    holder = await episode.hold(resource, client, write_after=pause)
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
        assume(holder.saw("refused"), "the write was early, or got no response")
    else:
        await asyncio.sleep(WINDOW)
    assume(successor.saw("wrote"), "the successor's write was not acknowledged")


def scripts(kind: str) -> dict[str, Script]:
    # The CLI leaves writes to its command, which does not outlive the grant.
    faults = () if kind == "cli" else ("paused", "cut-off", "killed")
    return {
        f"{kind}/late-write-{fault}-{noun}": partial(late_write, fault, mode, kind)
        for fault in faults
        for noun, mode in (("lock", "exclusive"), ("term", "term"))
    }
