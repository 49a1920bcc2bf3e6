"""Runs the episodes in deployments, and records the pairs of environments."""

import asyncio
import contextlib
import dataclasses
import itertools
import random
from collections.abc import Iterator

from . import liveness
from .api import Refused
from .deployment import Deployment
from .environments import DriverPair, pairs
from .episode import Episode, Script, Setup
from .history import Finding, now
from .hosts import private_hosts
from .members import MEMBER_FAULTS
from .runner import (
    CLIENT_SCHEDULE,
    EPISODES_PER_OUTAGE,
    MEMBER_SCHEDULE,
    Runner,
    cause_outage,
    directed_scripts,
)
from .schedule import CLIENT_FAULTS, Schedule
from .scheduled import Outage, Play

#: Directed episodes between two groups of random ones, and how many of them run at once.
BATCH = 40
CONCURRENCY = 10
#: These read the traffic, or need new connections while responses are held.
CLEAR_TEXT_ONLY = ("mute-streams", "muted-streams", "blocked-loop")


async def run_briefly(runner: Runner, rounds: list[tuple[str, ...]]) -> None:
    """Run the least part of each round. It mostly waits, so the rounds run side by side."""
    await asyncio.gather(*(run_round(runner, number, one, now()) for number, one in enumerate(rounds, 1)))


async def run_in_turn(runner: Runner, rounds: list[tuple[str, ...]], seconds: float) -> None:
    began = now()
    for number, environments in enumerate(rounds, 1):
        await run_round(runner, number, environments, began + seconds * number / len(rounds))


async def run_round(runner: Runner, number: int, environments: tuple[str, ...], end: float) -> None:
    if all(name.startswith("server/") for name in runner.selected):
        return

    setup = runner.setup
    name = f"round-{number}"
    cluster = Deployment(setup.home, name, environments, jwt=(setup.seed + number) % 2 == 0)
    tokens = " (JSON Web Tokens)" if cluster.jwt and "user" in environments else ""
    print(f"{name}: {' '.join(environments)}{tokens}", flush=True)

    prefix = private_hosts(cluster.home) if "one-name" in environments else []
    commands = {kind: prefix + command for kind, command in setup.commands.items()}
    own = dataclasses.replace(setup, home=cluster.home, commands=commands, drivers={})
    with contextlib.closing(cluster), own.running_drivers():
        try:
            await cluster.deploy()
            current = Round(runner, own, cluster, end)
            runner.environment_pairs.update(await current.check_liveness())
            await current.use_remaining_time()
        except Finding as finding:
            runner.report(name, [finding])
        except Refused as error:
            runner.report(name, [Finding("error", repr(error))])


class Round:
    def __init__(self, runner: Runner, setup: Setup, cluster: Deployment, end: float) -> None:
        self.runner = runner
        self.setup = setup
        self.cluster = cluster
        self.end = end
        self.random = random.Random(f"{setup.seed} {cluster.prefix}")
        self.serials = itertools.count(1)

    async def check_liveness(self) -> set[DriverPair]:
        """Return the pairs of environments that were in effect."""
        episodes = liveness.Liveness(self.cluster)
        scripts = episodes.scripts()
        # In a round without time, the restore takes the place of the restart.
        if liveness.RESTORE in scripts and now() >= self.end:
            del scripts[liveness.RESTARTED]

        passed = [await self.direct(name, script) for name, script in scripts.items()]
        if not all(passed):
            return set()

        covered = set()
        for kind in self.setup.commands:
            covered |= pairs([kind], episodes.proven[kind])
            if missing := sorted(set(self.cluster.environments) - episodes.proven[kind]):
                self.runner.report(
                    self.cluster.prefix + kind, [Finding("environment", f"no effect of {missing}")]
                )
        return covered

    async def use_remaining_time(self) -> None:
        """Alternate between random and directed episodes. One group of random ones runs in any case."""
        scripts = [
            item for item in directed_scripts(list(self.setup.commands)).items() if self.applies(item[0])
        ]
        scripts = [item for item in scripts if item[0] in self.runner.selected]
        self.random.shuffle(scripts)
        # Those with all drivers come first, so that every environment gets them.
        scripts.sort(key=lambda item: not item[0].startswith("all/"))
        schedules = {
            name: Schedule(
                self.random.getrandbits(32), self.setup.commands, tuple(filter(self.applies, faults))
            )
            for name, faults in ((MEMBER_SCHEDULE, MEMBER_FAULTS), (CLIENT_SCHEDULE, CLIENT_FAULTS))
            if name in self.runner.selected
        }

        for schedule in schedules.values():
            self.runner.feasible |= schedule.feasible

        while scripts or schedules:
            for name, schedule in schedules.items():
                await self.play_group(name, schedule)
                if now() >= self.end:
                    return

            batch, scripts = iter(scripts[:BATCH]), scripts[BATCH:]
            await asyncio.gather(*(self.work_off(batch) for _ in range(CONCURRENCY)))
            await self.cluster.heal()
            if now() >= self.end:
                return

    def applies(self, name: str) -> bool:
        """Return whether an episode or fault is possible here, and involves a driver."""
        if "tls" in self.cluster.environments and any(part in name for part in CLEAR_TEXT_ONLY):
            return False
        return not name.startswith("server/")

    async def direct(self, name: str, script: Script) -> bool:
        return await self.runner.direct(self.cluster, name, script, self.setup)

    async def work_off(self, scripts: Iterator[tuple[str, Script]]) -> None:
        for name, script in scripts:
            if now() < self.end:
                await self.direct(name, script)

    async def play_group(self, name: str, schedule: Schedule) -> None:
        outage = Outage()
        plays = [
            Play(Episode(self.setup, self.cluster, f"{name}.{next(self.serials)}"), plan, outage)
            for plan in schedule.draw(EPISODES_PER_OUTAGE)
        ]
        await asyncio.gather(cause_outage(self.cluster, plays), *map(self.runner.play, plays))
