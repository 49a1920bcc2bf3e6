"""Directed episodes in which an application closes its client while code runs under a grant."""

from __future__ import annotations

import asyncio
import base64
import json
import time
from functools import partial

from .drivers import Job
from .episode import LONG_TTL, Episode, Script
from .history import assume, require
from .waiting import until


async def close_under(job: Job) -> None:
    """Close a job's client, and wait until that call has returned. The CLI gets SIGTERM instead."""
    client = job.client
    client.close()
    await until(
        lambda: client.history.of(client.name, "closed") or job.saw("asked", "done"),
        "stuck",
        f"closing {client.name} never returned",
    )


async def require_record(episode: Episode, state: str) -> None:
    key = base64.b64encode(f"once/{episode.name}".encode()).decode()
    response = await episode.cluster.call("/v3/kv/range", key=key)
    record = json.loads(base64.b64decode(response["kvs"][0]["value"]))
    require(record["state"] == state, "wrong-result", f"expected {state}, got {record}")


async def outlasting_work(mode: str, kind: str, episode: Episode) -> None:
    """Code that outlasts both `close` and the TTL keeps its grant, and can still write."""
    resource = episode.resource(mode)
    ttl = 3 * episode.attempt
    holder = await episode.hold(resource, await episode.client(kind, ttl, timeout=ttl), oblivious=True)
    # A client that stays open shows whether the machine is too busy for this TTL.
    control = await episode.hold(episode.resource(mode, "-control"), await episode.client(kind, ttl))
    successor = await episode.enqueue(resource)

    await asyncio.gather(close_under(holder), asyncio.sleep(ttl))
    await asyncio.sleep(ttl + 1)
    is_kept = not successor.saw("enter") and not holder.saw("exit", "done")
    holder.order("finish")
    await holder.reaches("done")

    is_valid = kind == "cli" or holder.saw("tick")[-1].until > holder.saw("tick")[-1].time
    is_served = kind == "cli" or holder.saw("wrote")
    if not (is_kept and is_valid and is_served):
        assume(control.is_running() and episode.attempt > 2, "the session may have expired under load")
    require(is_kept and is_valid, "closed-early", f"closing took the grant of {holder.id} away")
    require(is_served, "closed-early", f"the write of {holder.id} was not served")
    await successor.running()


async def finished_job(kind: str, episode: Episode) -> None:
    """A job that completes after `close` has returned is recorded as it ended."""
    client = await episode.client(kind, LONG_TTL, timeout=4 * episode.attempt)
    job = await episode.hold(episode.resource("exclusive"), client, oblivious=True, slot=int(time.time()))

    await close_under(job)
    job.order("finish")
    await job.reaches("done")
    # A task has received its cancellation by then, whether or not it looks for one.
    await require_record(episode, "failed" if kind == "asyncio" else "succeeded")


async def stopped_job(kind: str, episode: Episode) -> None:
    """A job that returns early because of `close` is recorded as failed, although it reports no error."""
    client = await episode.client(kind, LONG_TTL)
    job = await episode.hold(episode.resource("exclusive"), client, slot=int(time.time()))

    client.close()
    await job.reaches("done", rule="never-told")
    await require_record(episode, "failed")


def scripts(kind: str) -> dict[str, Script]:
    table: dict[str, Script] = {
        "lock": partial(outlasting_work, "exclusive", kind),
        "term": partial(outlasting_work, "term", kind),
        "finished-job": partial(finished_job, kind),
    }
    # A command's exit code alone decides its result.
    if kind != "cli":
        table["stopped-job"] = partial(stopped_job, kind)
    return {f"{kind}/shutdown-{name}": script for name, script in table.items()}
