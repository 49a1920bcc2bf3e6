"""Directed episodes for every driver. Each sets up the situation in which one rule matters."""

import asyncio
from functools import partial

from .drivers import MULTI_LOCK_DRIVERS, Client, Job
from .episode import LONG_TTL, Episode, Script
from .history import Event, Request, assume, now, require
from .resources import CERTAIN, REVOCATIONS, SUCCESSOR, Resource
from .waiting import attempts, until

#: Seconds that a violation gets to show itself where the right behaviour has no visible effect.
WINDOW = 2


async def enqueue_successor(episode: Episode, resource: Resource) -> Job:
    return await episode.enqueue(resource.exclusively(), candidate=SUCCESSOR, priority=1)


async def take_away(episode: Episode, resource: Resource, action: str, holder: Job) -> None:
    entry = await episode.listed(holder, granted=True)
    await episode.revoke(resource, action, entry)

    async for _ in attempts("stuck", f"{action} did not end the grant of {holder.id}"):
        if all(one.token != entry.token for one in await resource.entries()):
            return


async def cut_off(action: str, mode: str, kind: str, episode: Episode) -> None:
    """A holder that cannot learn of its revocation has stopped before its successor starts."""
    resource = episode.resource(mode)
    holder = await episode.hold(resource, await episode.client(kind, ttl=6 * episode.attempt))
    successor = await enqueue_successor(episode, resource)

    await holder.client.inject("discard")
    await take_away(episode, resource, action, holder)
    assume(holder.is_running(), "the holder expired before the revocation")

    await successor.running()
    await holder.reaches("lost", rule="never-told")


async def muted_streams(action: str, mode: str, kind: str, episode: Episode) -> None:
    """A holder whose streams are silent learns of its revocation from a renewal."""
    resource = episode.resource(mode)
    holder = await episode.hold(resource, await episode.client(kind, ttl=4 * episode.attempt))
    successor = await enqueue_successor(episode, resource)

    await holder.client.inject("mute-streams")
    await take_away(episode, resource, action, holder)
    await successor.running()
    await holder.reaches("lost", rule="never-told")


async def slow_stop(action: str, mode: str, kind: str, episode: Episode) -> None:
    """A holder acknowledges when its code has stopped: not earlier, and long before its TTL ends."""
    resource = episode.resource(mode)
    client = await episode.client(kind, ttl=LONG_TTL)
    holder = await episode.hold(resource, client, linger=LONG_TTL, scoped=action in ("kill", "close"))
    successor = await enqueue_successor(episode, resource)

    if action == "close":
        client.close()
    elif action == "cancel":
        holder.order("cancel")
    else:
        await take_away(episode, resource, action, holder)
        await holder.reaches("lost", "asked", rule="never-told")

    await asyncio.sleep(WINDOW)
    holder.order("finish")
    await successor.reaches("tick", rule="no-acknowledgement")
    await successor.running()


async def asked_then_broken(kind: str, episode: Episode) -> None:
    """A holder that ignores a request to release still stops when its lock is broken."""
    lock = episode.resource("exclusive")
    holder = await episode.hold(lock, await episode.client(kind, ttl=4 * episode.attempt))
    await enqueue_successor(episode, lock)

    await lock.request_release(await episode.listed(holder, granted=True))
    await holder.reaches("asked", rule="request-lost")
    await take_away(episode, lock, "break", holder)
    await holder.reaches("lost", rule="never-told")


async def expired_with_delay(kind: str, episode: Episode) -> None:
    """A holder that missed its deadline sends no release, which would cancel its lock delay."""
    lock = episode.resource("exclusive")
    holder = await episode.hold(lock, await episode.client(kind, ttl=3 * episode.attempt), delay=4)
    successor = await enqueue_successor(episode, lock)

    await holder.client.inject("hold-responses")
    await holder.reaches("lost", "asked", rule="never-told")
    holder.client.heal()
    await successor.running()

    end = holder.saw("tick")[-1].until + holder.request.delay * CERTAIN
    episode.history.events.append(Event(now(), "", "delay", holder.saw("enter")[0].token + 1, end, lock.name))


async def stale_grant(mode: str, kind: str, episode: Episode) -> None:
    """Waiters are paused, granted and replaced. When they read their grants, no code starts."""
    client = await episode.client(kind, ttl=5 * episode.attempt, private=True)
    other = await episode.client()
    # In the client, the response races with the timer of the deadline. Several names repeat that race.
    resources = [episode.resource(mode, f"-{number}") for number in range(4)]
    blockers = [await episode.hold(resource, other) for resource in resources]
    waiters = [await episode.enqueue(resource, client, scoped=True) for resource in resources]

    await client.inject("pause-driver")
    assume(
        not any(entry and entry.token for entry in await asyncio.gather(*map(episode.entry, waiters))),
        "granted early",
    )
    for blocker in blockers:
        blocker.order("finish")
    for waiter in waiters:
        await episode.listed(waiter, granted=True)

    await replace_and_resume(episode, waiters, other)


async def arrived(episode: Episode, jobs: list[Job]) -> list[Job]:
    """Return the jobs that the server lists soon. The others may wait for a handshake that is held."""
    end = now() + WINDOW / 2
    async for _ in attempts("stuck", "no request reached the server"):
        entries = await asyncio.gather(*map(episode.entry, jobs))
        if all(entries) or (any(entries) and now() > end):
            break
        assume(not any(job.saw("done") for job in jobs), "a job ended early")
    return [job for job, entry in zip(jobs, entries, strict=True) if entry]


async def pause_before_responses(episode: Episode, mode: str, kind: str, freeze: bool) -> list[Job]:
    """Return the jobs of a paused client whose sockets contain their grants."""
    client = await episode.client(kind, ttl=4 * episode.attempt, private=True)
    await episode.hold(episode.resource("exclusive", "-other"), client)

    await client.inject("hold-responses")
    names = [f"{episode.name}-{number}" for number in range(8)]
    jobs = [client.start(Request((name,), mode, scoped=True, freeze=freeze)) for name in names]
    if freeze:
        await asyncio.gather(*map(episode.listed, jobs))
    else:
        jobs = await arrived(episode, jobs)
    await client.inject("pause-driver")
    assume(not any(job.saw("done") for job in jobs), "the session expired before the pause")

    client.link.heal()
    return jobs


async def stale_response(mode: str, kind: str, episode: Episode) -> None:
    """Like `stale_grant`, but the response to the first request already carries the grant."""
    jobs = await pause_before_responses(episode, mode, kind, freeze=False)
    await replace_and_resume(episode, jobs, await episode.client(kind))


async def blocked_loop(kind: str, episode: Episode) -> None:
    """One job blocks the event loop when the others are about to start, so no timer can stop them."""
    jobs = await pause_before_responses(episode, "exclusive", kind, freeze=True)
    other = await episode.client(kind)
    # Lets the proxy deliver all responses, so that the client reads them together.
    await asyncio.sleep(0.1)
    jobs[0].client.heal()

    await until(lambda: any(job.saw("enter", "done") for job in jobs), "stuck", "no job started")
    assume(any(job.saw("enter") for job in jobs), "the session expired before a job started")
    await replace_and_resume(episode, [job for job in jobs if not job.saw("enter")], other)


async def replace_and_resume(episode: Episode, paused: list[Job], other: Client) -> None:
    for successor in [other.start(Request(job.request.names, job.request.mode)) for job in paused]:
        await successor.running()

    for job in paused:
        episode.history.note("unread", job=job.id)
    paused[0].client.heal()
    await episode.agree()


async def cancelled(mode: str, kind: str, episode: Episode) -> None:
    """An acquisition is cancelled while its grant is on the way. The grant is released."""
    resource = episode.resource(mode)
    blocker = await episode.hold(resource)
    client = await episode.client(kind, ttl=LONG_TTL, private=kind == "blocking")
    waiter = await episode.enqueue(resource, client, foreground=True)

    await client.inject("hold-responses")
    blocker.order("finish")
    await episode.listed(waiter, granted=True)
    waiter.order("cancel")
    await asyncio.sleep(WINDOW / 4)


async def late_request(mode: str, kind: str, episode: Episode) -> None:
    """The first copy of a request arrives after its cancellation. It acquires nothing."""
    client = await episode.client(kind, ttl=30, private=kind == "blocking")
    await episode.hold(episode.resource("exclusive", "-other"), client)

    await client.inject("stall")
    job = client.start(Request((episode.name,), mode, foreground=True))
    await asyncio.sleep(WINDOW / 4)
    job.order("cancel")
    job.order("finish")
    await asyncio.sleep(WINDOW)

    client.heal()
    await asyncio.sleep(WINDOW / 2)


async def failed_release(mode: str, kind: str, episode: Episode) -> None:
    """A release fails during an outage that the session survives. It is retried."""
    client = await episode.client(kind, ttl=20, timeout=1 + episode.attempt)
    holder = await episode.hold(episode.resource(mode), client)

    await client.inject("reset")
    holder.order("finish")
    await asyncio.sleep(3 + 2 * episode.attempt)


async def reconnect_waiter(kind: str, episode: Episode) -> None:
    """A waiter keeps its place across a reconnect."""
    lock = episode.resource("exclusive")
    await episode.hold(lock)
    first = await episode.enqueue(lock, await episode.client(kind, ttl=LONG_TTL))
    second = await episode.enqueue(lock)

    await first.client.inject("reset")
    await asyncio.sleep(WINDOW / 2)
    first.client.heal()
    await episode.drain()

    assume(first.saw("enter") and second.saw("enter"), "a waiter gave up")
    require(
        first.saw("enter")[0].token < second.saw("enter")[0].token,
        "queue-order",
        f"{first.id} lost its place",
    )


async def reconnect_holder(kind: str, episode: Episode) -> None:
    """A request to release that is made during a disconnection arrives afterwards."""
    lock = episode.resource("exclusive")
    holder = await episode.hold(lock, await episode.client(kind))

    await holder.client.inject("reset")
    await lock.request_release(await episode.listed(holder, granted=True))
    holder.client.heal()
    await holder.reaches("asked", rule="request-lost")
    assume(holder.is_running(), "the holder lost its session")


async def same_candidate(kind: str, episode: Episode) -> None:
    """Two jobs of one client use the same candidate id. They lead in turn, or the second fails."""
    first = await episode.hold(episode.resource("term"), await episode.client(kind))
    first.client.start(first.request)

    await asyncio.sleep(WINDOW)
    assume(first.is_running(), "the leader lost its session")


async def partial_loss(kind: str, episode: Episode) -> None:
    """One of two locks is broken. The other is released too, but only after the code has stopped."""
    first = episode.resource("exclusive")
    second = episode.resource("exclusive", "-second")
    client = await episode.client(kind)
    holder = await client.start(Request((first.name, second.name), linger=WINDOW)).running()
    successor = await episode.enqueue(second)

    await take_away(episode, first, "break", holder)
    await successor.reaches("tick", rule="leak")


async def contention(mode: str, kind: str, episode: Episode) -> None:
    """Short jobs of two clients contend, and many are cancelled at about the time of their grant."""
    clients = [await episode.client(kind), await episode.client()]
    end = now() + 2 * WINDOW

    while now() < end:
        jobs = [client.start(Request((episode.name,), mode, scoped=True)) for client in clients]
        await asyncio.sleep(episode.random.expovariate(100))
        episode.random.choice(jobs).order("cancel")

        for job in jobs:
            job.order("finish")
        for job in jobs:
            await job.reaches("done")
        await asyncio.sleep(0.2)


async def all_compete(mode: str, episode: Episode) -> None:
    """All drivers queue for one name. Each holder finishes, is revoked or is cut off."""
    resource = episode.resource(mode)
    kinds = episode.random.sample(list(episode.setup.commands), len(episode.setup.commands))
    clients = [await episode.client(kind, ttl=6 * episode.attempt) for kind in kinds]
    if mode == "permits":
        await resource.set_capacity(4)

    write_after = None if mode == "permits" else 0
    jobs = [await episode.enqueue(resource, client, write_after=write_after) for client in clients]
    victim = episode.random.choice(jobs)

    while jobs:
        await until(lambda: any(job.saw("tick", "done") for job in jobs), "stuck", "no waiter took over")
        job = await next(job for job in jobs if job.saw("tick", "done")).running()
        jobs.remove(job)

        if job is victim:
            await job.client.inject("discard")
        elif episode.random.random() < 0.5:
            await take_away(episode, resource, "kill", job)
        else:
            job.order("finish")


def common_scripts() -> dict[str, Script]:
    return {f"all/compete-{mode}": partial(all_compete, mode) for mode in ("exclusive", "permits", "term")}


def scripts(kind: str) -> dict[str, Script]:
    table = {f"cut-off-{name}": partial(cut_off, *how) for name, how in REVOCATIONS.items()}
    for noun, mode, revocation in (("lock", "exclusive", "break"), ("term", "term", "depose")):
        table[f"muted-streams-{noun}"] = partial(muted_streams, revocation, mode)
        for action in (revocation, "kill", "cancel", "close"):
            table[f"slow-stop-{action}-{noun}"] = partial(slow_stop, action, mode)
        for by_mode in (stale_grant, cancelled, late_request, failed_release, contention):
            table[f"{by_mode.__name__}-{noun}"] = partial(by_mode, mode)
        # The CLI could not open its session while responses are held.
        if kind != "cli":
            table[f"stale-response-{noun}"] = partial(stale_response, mode)

    for script in (asked_then_broken, expired_with_delay, reconnect_waiter, reconnect_holder, same_candidate):
        table[script.__name__] = partial(script)
    if kind in ("asyncio", "node"):
        table["blocked-loop"] = partial(blocked_loop)
    if kind in MULTI_LOCK_DRIVERS:
        table["partial-loss"] = partial(partial_loss)
    return {f"{kind}/{name.replace('_', '-')}": partial(script, kind) for name, script in table.items()}
