"""The last episode: two members are lost for good, and a lagging one continues alone."""

from .drivers import Client, Job
from .episode import Episode
from .history import Request
from .members import MEMBERS
from .waiting import attempts

#: Revisions that the survivor misses: more than expiries and retries add before its first grant.
LAG = 100
TTL = 6


async def hold_eventually(client: Client, request: Request) -> Job:
    """Retry failed jobs, because this episode cannot be repeated."""
    async for _ in attempts("stuck", f"{client.name} cannot acquire {request.names[0]}"):
        job = client.start(request)
        await job.reaches("tick")
        if job.saw("tick"):
            break
    return job


async def take_turns(episode: Episode) -> None:
    for client in episode.clients:
        for mode in ("exclusive", "term"):
            job = await hold_eventually(client, Request((f"{episode.name}-{mode}",), mode))
            job.order("finish")
            await job.reaches("done")


async def forced_recovery(episode: Episode) -> None:
    """Tokens keep growing, and holders of grants that the survivor never saw stop."""
    cluster = episode.cluster
    for kind in episode.setup.commands:
        await episode.client(kind, ttl=TTL)
    await take_turns(episode)

    survivor = (await cluster.leader() + 1) % len(MEMBERS)
    await cluster.serving(survivor)
    cluster.kill(survivor)
    episode.history.note("fault", f"member {survivor} falls behind")
    for _ in range(LAG):
        await cluster.call("locks/policy", name=f"{episode.name}-lag", set={"queue_max": 1})
    await take_turns(episode)
    for client in episode.clients:
        await hold_eventually(client, Request((f"{episode.name}-{client.name}",)))

    for member in list(cluster.processes):
        cluster.kill(member)
    episode.history.note("fault", f"member {survivor} restarts with --force-new-cluster")
    cluster.start(survivor, "--force-new-cluster", f"--recovery-wait={TTL}s")
    await cluster.serving(survivor)

    await take_turns(episode)
    await episode.agree()
