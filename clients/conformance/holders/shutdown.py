"""Directed episodes in which an application ends while code runs under a grant."""

import asyncio
import base64
import json
import time
from functools import partial

from .drivers import Job, LibraryClient
from .episode import LONG_TTL, Episode, Script
from .history import Request, assume, now, require
from .waiting import HARD_LIMIT, attempts, until

#: For each kind of work: the grace period in seconds, and the record of its job after a shutdown.
OUTCOMES = {
    "ends-within": (LONG_TTL, "succeeded"),
    "obeys": (2, "failed"),
    "ignores": (1, "failed"),
}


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


async def bare_handle(kind: str, episode: Episode) -> None:
    """`close` tells a handle to stop, and leaves it to expire. The checker reports an early release."""
    resource = episode.resource("exclusive")
    client = await episode.client(kind, 6 * episode.attempt)
    holder = await episode.hold(resource, client, bare=True, linger=2 * HARD_LIMIT)
    successor = await episode.enqueue(resource)

    client.close()
    await holder.reaches("lost", rule="never-told")
    await successor.running()


async def finished_job(kind: str, episode: Episode) -> None:
    """A job that `close` has asked to stop is recorded as failed, although it never looks for that."""
    client = await episode.client(kind, LONG_TTL, timeout=4 * episode.attempt)
    job = await episode.hold(episode.resource("exclusive"), client, oblivious=True, slot=int(time.time()))

    await close_under(job)
    job.order("finish")
    await job.reaches("done")
    await require_record(episode, "failed")


async def stopped_job(kind: str, episode: Episode) -> None:
    """A job that returns early because of `close` is recorded as failed, although it reports no error."""
    client = await episode.client(kind, LONG_TTL)
    job = await episode.hold(episode.resource("exclusive"), client, slot=int(time.time()))

    client.close()
    await job.reaches("done", rule="never-told")
    await require_record(episode, "failed")


async def library_client(episode: Episode, kind: str) -> LibraryClient:
    client = await episode.client(kind, LONG_TTL, timeout=4 * episode.attempt)
    assert isinstance(client, LibraryClient)
    return client


async def has_shut_down(client: LibraryClient) -> None:
    await until(lambda: client.history.of(client.name, "closed"), "stuck", "the shutdown never returned")


async def job_at_shutdown(work: str, kind: str, episode: Episode) -> None:
    """A job has the grace period to itself, keeps its lock until it returns, and has the expected record."""
    grace, state = OUTCOMES[work]
    resource = episode.resource("exclusive")
    client = await library_client(episode, kind)
    job = await episode.hold(resource, client, oblivious=work == "ignores", slot=int(time.time()))
    successor = await episode.enqueue(resource)

    # The end of a waiter shows that the shutdown has begun.
    busy = episode.resource("exclusive", "-busy")
    await episode.hold(busy)
    waiter = await episode.enqueue(busy, client)
    began = now()
    client.shut_down(grace)
    await waiter.reaches("done", rule="never-told")

    if work == "ends-within":
        job.order("nest")
        await job.reaches("nested", "unsure")
        require(job.saw("nested") and job.is_running(), "closed-early", f"{job.id} was disturbed")
        job.order("finish")
    elif work == "ignores":
        await has_shut_down(client)
        require(not successor.saw("enter"), "closed-early", f"the shutdown took the lock of {job.id} away")
        job.order("finish")

    await job.reaches("done", rule="never-told")
    is_early = job.saw("exit")[0].time < began + grace
    require(is_early == (work == "ends-within"), "closed-early", f"{job.id} did not get its grace period")
    require(work != "ignores" or job.saw("wrote"), "closed-early", f"the write of {job.id} was not served")
    await require_record(episode, state)
    await has_shut_down(client)
    await successor.running()


async def lost_grant(kind: str, episode: Episode) -> None:
    """A shutdown gives no grace period to code that continues after the loss of its lock or term."""
    client = await library_client(episode, kind)
    for mode, action, scoped in (
        ("exclusive", "break", False),
        ("exclusive", "break", True),
        ("term", "depose", False),
    ):
        resource = episode.resource(mode, f"-{len(client.jobs)}")
        job = await episode.hold(resource, client, linger=2 * HARD_LIMIT, scoped=scoped)
        await episode.revoke(resource, action, await episode.listed(job, granted=True))
        await job.reaches("lost", rule="never-told")

    client.shut_down(2 * HARD_LIMIT)
    await has_shut_down(client)


async def wait_for_instances(episode: Episode, expected: list[bool]) -> None:
    """Wait until the episode's service has instances that are routable, or not, as `expected` says."""
    async for _ in attempts("never-told", f"the routable instances never became {expected}"):
        response = await episode.cluster.call("registry/lookup", services={"service": episode.name})
        if [one.get("routable", False) for one in response.get("instances", [])] == expected:
            return


async def nothing_new(kind: str, episode: Episode) -> None:
    """A shutdown at once stops leaders, withdraws candidates and drains instances, and starts nothing."""
    # This comes first, because a shutdown removes an instance whose registration has not returned yet.
    client = await library_client(episode, kind)
    client.driver.send("register", client=client.name, service=episode.name)
    await wait_for_instances(episode, [True])

    holder = await episode.hold(episode.resource("exclusive"), client)
    leader = await episode.hold(episode.resource("term", "-led"), client)
    election = episode.resource("term", "-sought")
    await episode.hold(election)
    candidate = await episode.enqueue(election, client)

    client.shut_down(LONG_TTL)
    await leader.reaches("done", rule="never-told")
    await candidate.reaches("done", rule="never-told")
    await wait_for_instances(episode, [False])

    during = client.start(Request((episode.name + "-during",)))
    await during.reaches("enter")
    require(holder.is_running(), "closed-early", f"{holder.id} was disturbed")
    holder.order("finish")
    await has_shut_down(client)
    await wait_for_instances(episode, [])

    after = client.start(Request((episode.name + "-after",)))
    await after.reaches("enter")
    for job in (candidate, during, after):
        require(not job.saw("enter"), "wrong-result", f"{job.id} started after the shutdown had begun")


def scripts(kind: str) -> dict[str, Script]:
    table: dict[str, Script] = {
        "lock": partial(outlasting_work, "exclusive", kind),
        "term": partial(outlasting_work, "term", kind),
        "finished-job": partial(finished_job, kind),
    }
    if kind != "cli":
        table["bare-handle"] = partial(bare_handle, kind)
        table["stopped-job"] = partial(stopped_job, kind)
        table["grace-nothing-new"] = partial(nothing_new, kind)
        table["grace-lost"] = partial(lost_grant, kind)
        table.update({f"grace-{work}": partial(job_at_shutdown, work, kind) for work in OUTCOMES})
    return {f"{kind}/shutdown-{name}": script for name, script in table.items()}
