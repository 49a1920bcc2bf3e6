"""Checks end to end that conflicting holders never run together, in every client."""

import argparse
import asyncio
import contextlib
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from . import liveness
from .environments import COVERING_SECONDS, ENVIRONMENTS, SECONDS_PER_ROUND, pairs, plan_rounds
from .episode import Setup
from .history import Finding, now
from .hosts import private_hosts
from .members import Cluster
from .programs import add_program_arguments, prepare_driver
from .rounds import run_briefly, run_in_turn
from .runner import Runner, select

#: The part of a long run that its rounds get.
ROUNDS_SHARE = 0.6


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="holders", description=__doc__)
    add = parser.add_argument
    add("--seconds", type=int, default=90, help="time after which no random episode starts (90)")
    add(
        "--seed",
        type=int,
        default=os.environ.get("TENURE_SEED", random.randrange(10**9)),
        help="of the schedule",
    )
    add("--only", nargs="+", default=[""], metavar="GLOB", help="run the episodes whose names contain one")
    add("--list", action="store_true", help="print the names of the selected episodes")
    add(
        "--environments",
        nargs="+",
        choices=(*ENVIRONMENTS, "none"),
        metavar="NAME",
        help=f"run only rounds that combine these: {', '.join(ENVIRONMENTS)}; `none` runs no round",
    )
    add("--concurrency", type=int, default=20, help="episodes with client faults that run at once (20)")
    add("--fail-fast", action="store_true", help="stop at the first finding")
    add("--keep", action="store_true", help="keep the logs and timelines of a successful run too")
    add_program_arguments(parser)
    arguments = parser.parse_args()

    if not 1 <= arguments.concurrency <= 200:
        parser.error(f"--concurrency must be between 1 and 200, got {arguments.concurrency}")
    for pattern in arguments.only:
        if not select(arguments.drivers, [pattern]):
            parser.error(f"no episode matches '{pattern}'; see --list")

    if not arguments.environments:
        arguments.rounds = plan_rounds(arguments.seconds)
    elif "none" not in arguments.environments:
        count = max(1, arguments.seconds // SECONDS_PER_ROUND)
        arguments.rounds = [tuple(dict.fromkeys(arguments.environments))] * count
    elif len(arguments.environments) == 1:
        arguments.rounds = []
    else:
        parser.error("--environments cannot combine 'none' with other names")
    return arguments


def prepare_rounds(arguments: argparse.Namespace, home: Path) -> None:
    """Copy the operator's CLI, and try the tools that the environments need."""
    needed = {name for environments in arguments.rounds for name in environments}
    if needed:
        shutil.copy(arguments.cli, home / "tenure")
    if "proxy" in needed:
        subprocess.run(["haproxy", "-v"], stdout=subprocess.DEVNULL, check=True)
    if "one-name" in needed:
        subprocess.run([*private_hosts(home), "true"], check=True)


async def run_episodes(
    arguments: argparse.Namespace, runner: Runner, steady: Cluster, faulty: Cluster
) -> None:
    """Run the rounds before the plain cluster's client faults, which use all the CPU time they get."""
    rounds = arguments.rounds
    if arguments.environments and rounds:
        await run_in_turn(runner, rounds, arguments.seconds)
        return

    if arguments.seconds < COVERING_SECONDS:
        await run_briefly(runner, rounds)
        runner.end = now() + arguments.seconds
        rounds = []

    async def rounds_then_client_faults() -> None:
        await run_in_turn(runner, rounds, arguments.seconds * ROUNDS_SHARE)
        await runner.with_client_faults(steady, arguments.concurrency)

    await asyncio.gather(
        rounds_then_client_faults(),
        runner.with_member_faults(faulty),
        runner.with_partitions_and_clock_jumps(),
    )


async def run(arguments: argparse.Namespace, setup: Setup, selected: list[str]) -> Runner:
    runner = Runner(setup, selected, arguments.seconds)
    with contextlib.ExitStack() as stack:
        stack.enter_context(setup.running_drivers())
        steady, faulty = (
            stack.enter_context(contextlib.closing(Cluster(setup.home / "tenured", setup.home / name)))
            for name in ("client-faults", "member-faults")
        )

        work = asyncio.create_task(run_episodes(arguments, runner, steady, faulty))
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, work.cancel)
        if arguments.fail_fast:
            asyncio.create_task(runner.failed.wait()).add_done_callback(lambda _: work.cancel())

        try:
            await work
        except Finding as finding:
            runner.report("run", [finding])
        except asyncio.CancelledError:
            if not runner.findings:
                runner.report("run", [Finding("incomplete", "interrupted by a signal")])
    return runner


def summarize(runner: Runner, arguments: argparse.Namespace) -> None:
    covered = runner.environment_pairs
    feasible = pairs(arguments.drivers, set(arguments.environments or ENVIRONMENTS))
    missing: list[tuple[str, ...]] = []
    if arguments.environments in (None, ["none"]):
        missing += sorted(runner.feasible - runner.covered)
    if set(liveness.NAMES) <= set(runner.selected):
        missing += sorted(feasible - covered)

    if not runner.outcomes and not runner.findings:
        runner.report("run", [Finding("incomplete", "no selected episode ran in these environments")])
    if missing and arguments.seconds >= COVERING_SECONDS and not runner.findings:
        runner.report("run", [Finding("coverage", f"these pairs never occurred: {missing}")])

    outcomes = runner.outcomes
    print("episodes:", ", ".join(f"{outcomes[one]} {one}" for one in ("passed", "inconclusive", "failed")))
    print(f"grants: {outcomes['grants']}; pairs covered: {len(runner.covered)} of {len(runner.feasible)}")
    print(f"pairs of environments, counted for each driver: {len(covered)} of {len(feasible)}")
    rules = Counter(finding.rule for finding in runner.findings)
    print("findings:", ", ".join(f"{count} {rule}" for rule, count in rules.most_common()) or "none")


def main() -> int:
    arguments = parse_arguments()
    selected = select(arguments.drivers, arguments.only)
    if arguments.list:
        print(*selected, sep="\n")
        return 0

    # The proxies can need more than the usual 1,024 descriptors.
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(limit, 16384), limit))
    home = Path(tempfile.mkdtemp(prefix="tenure-holders-"))
    try:
        shutil.copy(arguments.server, home / "tenured")
        prepare_rounds(arguments, home)
        commands = {kind: prepare_driver(kind, arguments, home) for kind in arguments.drivers}
    except (OSError, subprocess.CalledProcessError) as error:
        shutil.rmtree(home)
        print(f"cannot prepare the programs under test: {error}", file=sys.stderr)
        return 2

    print(f"seed {arguments.seed}; logs in {home}", flush=True)
    setup = Setup(home, arguments.seed, commands)
    runner = asyncio.run(run(arguments, setup, selected))
    summarize(runner, arguments)
    if not runner.findings and not arguments.keep:
        shutil.rmtree(home)
    return int(bool(runner.findings))


if __name__ == "__main__":
    sys.exit(main())
