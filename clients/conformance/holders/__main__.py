"""Checks end to end that conflicting holders never run together, in every client."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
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

from .drivers import DRIVERS, HERE
from .episode import Setup
from .history import Finding
from .members import Cluster
from .runner import Runner, select

CLIENTS = HERE.parent.parent
#: Runs of at least this many seconds must cover every feasible pair, even on a slow machine.
COVERING_SECONDS = 1800


def parse_arguments() -> argparse.Namespace:
    built = Path(os.environ.get("CARGO_TARGET_DIR", CLIENTS.parent / "target")) / "debug"
    parser = argparse.ArgumentParser(prog="holders", description=__doc__)
    add = parser.add_argument
    add("--seconds", type=int, default=110, help="time after which no random episode starts (110)")
    add(
        "--seed",
        type=int,
        default=os.environ.get("TENURE_SEED", random.randrange(10**9)),
        help="of the schedule",
    )
    add("--only", nargs="+", default=[""], metavar="GLOB", help="run the episodes whose names contain one")
    add("--list", action="store_true", help="print the names of the selected episodes")
    add("--drivers", nargs="+", choices=DRIVERS, default=list(DRIVERS), help="clients to test (all)")
    add("--concurrency", type=int, default=20, help="episodes with client faults that run at once (20)")
    add("--fail-fast", action="store_true", help="stop at the first finding")
    add("--keep", action="store_true", help="keep the logs and timelines of a successful run too")
    add("--mixed", action="store_true", help="excuse the documented exceptions for untracked acquisitions")
    add("--server", type=Path, default=built / "tenured", help="the server binary")
    add("--cli", type=Path, default=built / "tenure", help="the CLI binary")
    add("--rust", type=Path, default=built / "examples/holder_driver", help="the Rust driver binary")
    add("--python", type=Path, default=CLIENTS / "python", help="directory of the Python library")
    add("--go", type=Path, default=CLIENTS / "go", help="directory of the Go library")
    arguments = parser.parse_args()

    if not 1 <= arguments.concurrency <= 200:
        parser.error(f"--concurrency must be between 1 and 200, got {arguments.concurrency}")
    for pattern in arguments.only:
        if not select(arguments.drivers, [pattern]):
            parser.error(f"no episode matches '{pattern}'; see --list")
    return arguments


def prepare_driver(kind: str, arguments: argparse.Namespace, home: Path) -> list[str]:
    """Return a driver's command. It runs from a copy, which later edits and builds do not change."""
    if kind in ("cli", "rust"):
        return [str(shutil.copy(getattr(arguments, kind), home))]

    if kind == "go":
        # The overlay puts the current driver into any version of the library.
        source = "internal/driver/main.go"
        overlay = home / "overlay.json"
        overlay.write_text(json.dumps({"Replace": {source: str(CLIENTS / "go" / source)}}))
        build = [
            "go",
            "build",
            "-buildvcs=false",
            f"-overlay={overlay}",
            f"-o={home}/go-driver",
            "./internal/driver",
        ]
        subprocess.run(build, cwd=arguments.go, check=True)
        return [f"{home}/go-driver"]

    shutil.copytree(arguments.python / "src", home / "python", dirs_exist_ok=True)
    return [sys.executable, str(shutil.copy(HERE / "python_driver.py", home / "python")), kind]


async def run(arguments: argparse.Namespace, setup: Setup, selected: list[str]) -> Runner:
    runner = Runner(setup, selected, arguments.seconds)
    with contextlib.ExitStack() as stack:
        for kind in setup.commands.keys() - {"cli"}:
            setup.drivers[kind] = stack.enter_context(contextlib.closing(setup.spawn(kind)))
        steady, faulty = (
            stack.enter_context(contextlib.closing(Cluster(setup.home / "tenured", setup.home / name)))
            for name in ("client-faults", "member-faults")
        )

        work = asyncio.gather(
            runner.with_client_faults(steady, arguments.concurrency), runner.with_member_faults(faulty)
        )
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


def summarize(runner: Runner, must_cover: bool) -> None:
    missing = sorted(runner.feasible - runner.covered)
    if missing and must_cover and not runner.findings:
        runner.report("run", [Finding("coverage", f"these pairs never occurred: {missing}")])

    outcomes = runner.outcomes
    print("episodes:", ", ".join(f"{outcomes[one]} {one}" for one in ("passed", "inconclusive", "failed")))
    print(f"grants: {outcomes['grants']}; pairs covered: {len(runner.covered)} of {len(runner.feasible)}")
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
        commands = {kind: prepare_driver(kind, arguments, home) for kind in arguments.drivers}
    except (OSError, subprocess.CalledProcessError) as error:
        shutil.rmtree(home)
        print(f"cannot prepare the programs under test: {error}", file=sys.stderr)
        return 2

    print(f"seed {arguments.seed}; logs in {home}", flush=True)
    runner = asyncio.run(run(arguments, Setup(home, arguments.seed, commands, arguments.mixed), selected))
    summarize(runner, arguments.seconds >= COVERING_SECONDS)
    if not runner.findings and not arguments.keep:
        shutil.rmtree(home)
    return int(bool(runner.findings))


if __name__ == "__main__":
    sys.exit(main())
