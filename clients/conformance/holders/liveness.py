"""Episodes in which all drivers must keep and get grants while their deployment is in trouble."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from itertools import pairwise
from statistics import median

from . import haproxy
from .deployment import LEARNER, Deployment
from .drivers import Client, Job, LibraryClient
from .episode import Episode, Script
from .evidence import observe
from .history import Finding, Request, assume, now, require
from .members import MEMBERS
from .recovery import hold_eventually
from .resources import SUCCESSOR

RESTORE = "live/restore"
FROZEN = "live/frozen-member"
RESTARTED = "live/restarted-member"
NAMES = (RESTORE, FROZEN, RESTARTED)
#: The clients' default.
TTL = 15
PROBE_INTERVAL = 0.25
MODES = ("exclusive", "term")
PROGRESS_RULES = ("grant-lost", "no-takeover", "no-grant")


class Liveness:
    def __init__(self, cluster: Deployment) -> None:
        self.cluster = cluster
        #: The environments that were in effect, by driver.
        self.proven: defaultdict[str, set[str]] = defaultdict(set)

    def scripts(self) -> dict[str, Script]:
        """The restore comes first, so that all other episodes run in the recovered cluster."""
        first: dict[str, Script] = {RESTORE: self.restore} if "recovery" in self.cluster.environments else {}
        return {**first, FROZEN: partial(self.fail_over, True), RESTARTED: partial(self.fail_over, False)}

    async def fail_over(self, freeze: bool, episode: Episode) -> None:
        """The clients' member fails. Holders stay, waiters take over, and new clients acquire."""
        cluster = self.cluster
        ttl = TTL * min(episode.attempt, 3)
        victim = (await cluster.leader() + episode.random.randint(0, 1)) % len(MEMBERS)
        learners = list(range(LEARNER, len(cluster.ports)))
        others = [member for member in MEMBERS if member != victim]

        # Another member has to raise the alarm, because only the one that did so clears it.
        cluster.faulty.add(victim)
        try:
            # The first renewals can be due before the fault.
            with assuming_quorum(episode, ttl), assuming_backends(cluster):
                holders, waiters = await self.line_up(episode, ttl, [victim, *learners, *others])
                entries = await asyncio.gather(*map(episode.listed, episode.jobs))
                sessions = {job: entry.session for job, entry in zip(episode.jobs, entries, strict=False)}

                async with cluster.under_pressure():
                    with assuming_quick_renewals(holders, ttl):
                        await outlast_fault(episode, victim, freeze, ttl)
                        await require_running(holders, "grant-lost", "did not keep their grants")
                    for holder in holders:
                        holder.order("finish")
                    await require_running(waiters, "no-takeover", "did not take over")
                    was_full = await cluster.is_full()
                await self.admit_newcomers(episode, ttl, [*learners, victim, *others])
        finally:
            await cluster.heal()

        for kind in episode.setup.commands:
            clients = [client for client in episode.clients if client.name.startswith(kind)]
            own = {session for job, session in sessions.items() if job.client in clients}
            self.proven[kind] |= observe(cluster, clients, own) | ({"quota"} if was_full else set())

    async def restore(self, episode: Episode) -> None:
        """A restore undoes a handover. Its holders stop, and the same clients acquire again."""
        cluster = self.cluster
        ttl = min(6 * episode.attempt, 30)
        holders, waiters = await self.line_up(episode, ttl, list(range(len(cluster.ports))))
        before = await cluster.call("/v3/maintenance/status")

        async with cluster.under_pressure():
            await cluster.save_backup()
            for holder in holders:
                holder.order("finish")
            for waiter in waiters:
                await waiter.running()

            episode.history.note("fault", "all members are lost")
            await cluster.restore_backup(ttl)
            episode.history.note("heal", "the backup is restored")
            for waiter in waiters:
                await waiter.reaches("lost", rule="never-told")

        after = await cluster.call("/v3/maintenance/status")
        require(
            before["header"]["cluster_id"] != after["header"]["cluster_id"], "environment", "same cluster ID"
        )
        for jobs in (waiters, holders):
            for again in await asyncio.gather(*(hold_eventually(job.client, job.request) for job in jobs)):
                again.order("finish")
        for kind in episode.setup.commands:
            self.proven[kind].add("recovery")

    async def connect(self, episode: Episode, kind: str, ttl: int, order: list[int]) -> Client:
        """Connect a client that reaches only its first member until its link is healed."""
        client = await episode.client(kind, ttl, order=order)
        client.link.steer(self.cluster.target(order[0]))
        return client

    async def line_up(self, episode: Episode, ttl: int, order: list[int]) -> tuple[list[Job], list[Job]]:
        """Return holders and waiters at the first member: for each driver, those of a lock and a term."""
        holders, waiters = [], []
        for kind in episode.setup.commands:
            client = await self.connect(episode, kind, ttl, order)
            holders += [client.start(Request((f"{episode.name}-{kind}-{mode}",), mode)) for mode in MODES]
        for holder in holders:
            await holder.running()

        for kind in episode.setup.commands:
            client = await self.connect(episode, kind, ttl, order)
            for mode in MODES:
                waiters.append(
                    client.start(Request((f"{episode.name}-{kind}-{mode}",), mode, candidate=SUCCESSOR))
                )
        await asyncio.gather(*map(episode.listed, waiters))

        for client in episode.clients:
            client.link.heal()
        return holders, waiters

    async def admit_newcomers(self, episode: Episode, ttl: int, order: list[int]) -> None:
        """New clients get a lock, although the first member that they reach may not serve."""
        jobs = []
        for kind in episode.setup.commands:
            client = await episode.client(kind, ttl, order=order)
            client.link.steer(self.cluster.target(order[0]), once=True)
            jobs.append(client.start(Request((f"{episode.name}-{client.name}",))))
        await require_running(jobs, "no-grant", "did not get a free lock")


async def outlast_fault(episode: Episode, victim: int, freeze: bool, ttl: int) -> None:
    """Freeze or restart a member, and return when no earlier renewal counts any more."""
    cluster = episode.cluster
    episode.history.note("fault", f"member {victim} {'freezes' if freeze else 'stops'}")
    if freeze:
        cluster.inject("pause-member", victim)
    else:
        await cluster.stop(victim)

    # Each half includes a renewal of every session.
    await asyncio.sleep(ttl / 2)
    if not freeze:
        episode.history.note("heal", f"member {victim} starts")
        cluster.start(victim)
        cluster.faulty.add(victim)
    await asyncio.sleep(ttl / 2)


async def require_running(jobs: list[Job], rule: str, text: str) -> None:
    for job in jobs:
        await job.reaches("tick", rule=rule)

    # The CLI's command learns of a loss by the signal that also asks it to release.
    failed = [job.id for job in jobs if not job.is_running() or job.saw("asked")]
    require(not failed, rule, f"{', '.join(failed)} {text}, although a quorum served")


@contextlib.contextmanager
def assuming_quorum(episode: Episode, ttl: int) -> Iterator[None]:
    """Make a lack of progress inconclusive if the healthy members were too slow for this TTL."""
    cluster = episode.cluster
    commits = [now()]

    async def probe() -> None:
        while True:
            await asyncio.sleep(PROBE_INTERVAL)
            if await cluster.ask(cluster.port(), "/v3/kv/deleterange", {"key": "AA=="}, limit=1):
                commits.append(now())

    probing = asyncio.create_task(probe())
    try:
        yield
    except Finding as finding:
        waits = [later - earlier - PROBE_INTERVAL for earlier, later in pairwise([*commits, now()])]
        speed = f"commits took {median(waits):.2f} s in the median, and up to {max(waits):.1f} s"
        episode.history.note("log", speed)
        if finding.rule in PROGRESS_RULES:
            assume(max(waits) < TTL / 3 and median(waits) < ttl / 100, f"{speed}: {finding}")
        raise
    finally:
        probing.cancel()


@contextlib.contextmanager
def assuming_quick_renewals(holders: list[Job], ttl: int) -> Iterator[None]:
    """Make a loss inconclusive if the holder's last renewal before the fault was slow.

    A library then keeps a wider margin and waits longer for each attempt, so it has time for only one.
    """
    ticks = {job: job.saw("tick")[-1] for job in holders if isinstance(job.client, LibraryClient)}
    slow = [job for job, tick in ticks.items() if tick.until - tick.time < ttl * 0.6]
    try:
        yield
    except Finding as finding:
        lost = [job for job in holders if not job.is_running()]
        assume(not lost or any(job not in slow for job in lost), f"renewals were slow already: {finding}")
        raise


@contextlib.contextmanager
def assuming_backends(cluster: Deployment) -> Iterator[None]:
    """Make a lack of progress inconclusive if a busy machine left the proxy without any member."""
    before = haproxy.count_overloads(cluster.home)
    try:
        yield
    except Finding as finding:
        if finding.rule in PROGRESS_RULES:
            has_served = haproxy.count_overloads(cluster.home) == before
            assume(has_served, f"the proxy's health checks timed out at its last member: {finding}")
        raise
