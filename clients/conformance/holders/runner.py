"""Runs episodes concurrently and collects their findings.

Faults of members would disturb all other episodes, so they have a second cluster.
"""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Iterator
from fnmatch import fnmatchcase

from . import directed, fencing, liveness, shutdown, stopping, wire
from .api import Refused
from .checker import check
from .clocks import ClockedCluster
from .environments import DriverPair
from .episode import Episode, Script, Setup
from .history import Finding, Inconclusive, now
from .members import MEMBER_FAULTS, MEMBERS, Cluster
from .recovery import forced_recovery
from .schedule import CLIENT_FAULTS, Pair, Schedule
from .scheduled import FAULT_SECONDS, Outage, Play

ATTEMPTS = 8
#: While a read takes longer than this many seconds, only `MIN_CONCURRENCY` episodes run.
SLOW_READ = 0.1
MIN_CONCURRENCY = 4
EPISODES_PER_OUTAGE = 6
#: Seconds. Bounds an episode whose own waits have failed to.
EPISODE_LIMIT = 600
LAGGING_REPORT = "server/lagging-report"
RECOVERY = "server/forced-recovery"
CLIENT_SCHEDULE = "random/client-faults"
MEMBER_SCHEDULE = "random/member-faults"


def directed_scripts(drivers: list[str]) -> dict[str, Script]:
    modules = (directed, fencing, shutdown, stopping)
    tables = [module.scripts(kind) for kind in drivers for module in modules]
    scripts = {name: script for table in tables for name, script in table.items()}
    # Alternating the drivers spreads the load.
    alternating = dict(sorted(scripts.items(), key=lambda item: item[0].split("/")[1]))
    return {**wire.scripts(), **directed.common_scripts(), **alternating}


def select(drivers: list[str], patterns: list[str]) -> list[str]:
    names = [*directed_scripts(drivers), LAGGING_REPORT, CLIENT_SCHEDULE, MEMBER_SCHEDULE, RECOVERY]
    names += [*fencing.MEMBER_SCRIPTS, *liveness.NAMES]
    return [name for name in names if any(fnmatchcase(name, f"*{pattern}*") for pattern in patterns)]


class Runner:
    def __init__(self, setup: Setup, selected: list[str], seconds: float) -> None:
        self.setup = setup
        self.selected = selected
        self.end = now() + seconds
        self.outcomes: Counter[str] = Counter()
        self.findings: list[Finding] = []
        self.failed_names: set[str] = set()
        self.failed = asyncio.Event()
        self.running: Counter[Cluster] = Counter()
        self.admission = asyncio.Lock()
        self.feasible: set[Pair] = set()
        self.covered: set[Pair] = set()
        self.environment_pairs: set[DriverPair] = set()

    def report(self, name: str, findings: list[Finding], timeline: str = "") -> None:
        self.findings += findings
        self.failed_names.add(name)
        self.failed.set()
        print(*(f"FAILED {name}: {finding}" for finding in findings), timeline, sep="\n", flush=True)

    async def admit(self, cluster: Cluster) -> None:
        """Wait until a cluster can take another episode. In an overloaded one, sessions only expire."""
        if not self.running[cluster]:
            return

        async with self.admission:
            while self.running[cluster] >= MIN_CONCURRENCY:
                await asyncio.sleep(SLOW_READ)
                began = now()
                await cluster.call("locks/inspect", name="probe")
                if now() - began < SLOW_READ:
                    return
                await asyncio.sleep(0.5)

    async def judge(self, episode: Episode, script: Awaitable[None]) -> str:
        """Run an episode to its end and check it. Return why it was inconclusive, if it was."""
        findings = []
        doubt = ""
        self.running[episode.cluster] += 1
        try:
            doubt = await asyncio.wait_for(complete(episode, script), EPISODE_LIMIT)
        except Finding as finding:
            findings.append(finding)
        except (TimeoutError, Refused) as error:
            findings.append(Finding("error", repr(error)))
        finally:
            self.running[episode.cluster] -= 1
            broken = check(episode.history)
            findings = [one for one in broken if one.rule not in episode.breaks] + findings
            if not doubt and (missed := episode.breaks - {one.rule for one in broken}):
                findings.append(Finding("control", f"the checker did not report {sorted(missed)}"))
            if findings:
                self.report(episode.name, findings, episode.history.timeline())
            await episode.close()

        self.outcomes["failed" if findings else "inconclusive" if doubt else "passed"] += 1
        self.outcomes["grants"] += sum(bool(job.saw("enter")) for job in episode.jobs)
        with (self.setup.home / "timelines.log").open("a") as log:
            print(episode.name, doubt, "\n" + episode.history.timeline(), file=log)
        return "" if findings else doubt

    async def direct(self, cluster: Cluster, name: str, script: Script, setup: Setup | None = None) -> bool:
        """Repeat a directed episode until it has reached its situation. Return whether it passed."""
        if name not in self.selected:
            return False

        for attempt in range(1, ATTEMPTS + 1):
            await self.admit(cluster)
            episode = Episode(setup or self.setup, cluster, f"{name}.{attempt}", attempt)
            if not (doubt := await self.judge(episode, script(episode))):
                return episode.name not in self.failed_names
        self.report(
            episode.name,
            [Finding("inconclusive", f"{ATTEMPTS} attempts: {doubt}")],
            episode.history.timeline(),
        )
        return False

    def rounds(self, cluster: Cluster, name: str, faults: tuple[str, ...], size: int) -> Iterator[list[Play]]:
        """Yield groups of random episodes with a common fault until the time is over."""
        if name not in self.selected:
            return

        schedule = Schedule(self.setup.seed, self.setup.commands, faults)
        self.feasible |= schedule.feasible
        episodes = (Episode(self.setup, cluster, f"{name}.{number}") for number in itertools.count(1))
        while now() < self.end:
            outage = Outage()
            yield [Play(next(episodes), plan, outage) for plan in schedule.draw(size)]

    async def play(self, play: Play) -> None:
        if not await self.judge(play.episode, play.run()):
            self.covered |= play.plan.pairs()

    async def with_client_faults(self, cluster: Cluster, concurrency: int) -> None:
        scripts = iter(directed_scripts(list(self.setup.commands)).items())
        rounds = self.rounds(cluster, CLIENT_SCHEDULE, CLIENT_FAULTS, 1)

        async def work() -> None:
            for name, script in scripts:
                await self.direct(cluster, name, script)
            for (play,) in rounds:
                await self.admit(cluster)
                play.outage.started.set()
                await self.play(play)

        await cluster.heal()
        await asyncio.gather(*(work() for _ in range(concurrency)))
        # Reports a member that has exited by itself.
        await cluster.heal()

    async def with_member_faults(self, cluster: Cluster) -> None:
        if not {LAGGING_REPORT, MEMBER_SCHEDULE, RECOVERY} & set(self.selected):
            return

        await cluster.peers.listen(cluster.peer_ports)
        await cluster.heal()
        await self.direct(cluster, LAGGING_REPORT, wire.lagging_report)
        for plays in self.rounds(cluster, MEMBER_SCHEDULE, MEMBER_FAULTS, EPISODES_PER_OUTAGE):
            await asyncio.gather(cause_outage(cluster, plays), *map(self.play, plays))
        await self.direct(cluster, RECOVERY, forced_recovery)

    async def with_partitions_and_clock_jumps(self) -> None:
        """Run these episodes in a third cluster, so that the others keep the real clock."""
        scripts = {name: script for name, script in fencing.MEMBER_SCRIPTS.items() if name in self.selected}
        if not scripts or not fencing.writers(self.setup.commands):
            return

        cluster = ClockedCluster(self.setup.home / "tenured", self.setup.home / "partitions-and-clocks")
        with contextlib.closing(cluster):
            await cluster.peers.listen(cluster.peer_ports)
            for name, script in scripts.items():
                await cluster.heal()
                if name.startswith(fencing.CLOCK_JUMPS) and not cluster.has_own_clock():
                    print(f"{name} is left out: the server is linked statically", flush=True)
                else:
                    await self.direct(cluster, name, script)


async def complete(episode: Episode, script: Awaitable[None]) -> str:
    doubt = ""
    try:
        await script
    except (Inconclusive, ConnectionError) as error:
        doubt = repr(error)
    except Refused as error:
        if "SESSION_GONE" not in str(error) and "lease not found" not in str(error):
            raise
        doubt = repr(error)

    for client in episode.clients:
        client.heal()
    await episode.drain()
    await episode.read_sets()
    return doubt


async def cause_outage(cluster: Cluster, plays: list[Play]) -> None:
    first = plays[0]
    distance = first.episode.random.choice((0, 0, 1, 2))
    member = (await cluster.leader() + distance) % len(MEMBERS)
    for play in plays:
        await play.ready.wait()

    async with cluster.under_pressure():
        if first.plan.fault in MEMBER_FAULTS:
            cluster.inject(first.plan.fault, member)
        first.outage.started.set()
        await asyncio.sleep(FAULT_SECONDS[first.plan.duration])
        first.outage.ended.set()
        await cluster.heal()
