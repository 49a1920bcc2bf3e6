"""Checks that every client prefers the fastest member, leaves a hung one, and causes no storm of retries."""

import argparse
import asyncio
import contextlib
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from holders.episode import Setup
from holders.history import Finding
from holders.members import MEMBERS, Cluster, environment
from holders.programs import add_program_arguments, prepare_driver
from launcher import Members

from .cases import CASES, Stage
from .network import SiteLink

#: On a busy machine a member can really be slow or silent, and a client is then right to leave it.
TRIES = 4


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="sites", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), help="cases to run (all)")
    parser.add_argument("--short", action="store_true", help="a third of the loads, as in CI")
    add_program_arguments(parser)
    return parser.parse_args()


async def run_case(name: str, stage: Stage, kind: str) -> bool:
    try:
        print(f"{name:16}{kind:9}{await CASES[name](stage, kind)}", flush=True)
        return True
    except Finding as finding:
        print(f"{name:16}{kind:9}MISSED {finding}", flush=True)
        return False
    finally:
        stage.preparing.discard(kind)


async def run_cluster(arguments: argparse.Namespace, setup: Setup, is_spread: bool) -> list[str]:
    """Run the cases for members at three sites, or at one. Return those that a driver missed in each try."""
    names = [name for name in arguments.only if (name == "distance") == is_spread]
    if not names:
        return []

    cluster = Cluster(arguments.server, setup.home / ("three-sites" if is_spread else "one-site"))
    cluster.env = {
        **environment(),
        "LD_PRELOAD": str(setup.home / "slow_disk.so"),
        "SLOW_DISK_SWITCH": str(cluster.home / "slow-disk"),
    }
    if is_spread:
        cluster.peers = SiteLink(far=cluster.peer_ports, records=False)
        await cluster.peers.listen(cluster.peer_ports)

    failures = []
    with contextlib.closing(cluster):
        for member in MEMBERS:
            # With the default timing of Raft, unlike `cluster.start`.
            Members.start(cluster, member, "--log-segment-bytes=8MiB")
        for name in names:
            missing = await try_case(name, setup, cluster, scale=1 if arguments.short else 3)
            failures += [f"{kind}/{name}" for kind in missing]
    return failures


async def try_case(name: str, setup: Setup, cluster: Cluster, scale: int) -> list[str]:
    """Repeat a case for the drivers that miss it, and return those that never pass."""
    kinds = list(setup.commands)
    for _ in range(TRIES):
        await cluster.heal()
        stage = Stage(setup, cluster, kinds, await cluster.leader(), scale)
        async with stage.cleanup:
            results = await asyncio.gather(*(run_case(name, stage, kind) for kind in kinds))

        kinds = [kind for kind, passed in zip(kinds, results, strict=True) if not passed]
        if not kinds:
            break
    return kinds


async def run(arguments: argparse.Namespace, setup: Setup) -> list[str]:
    with setup.running_drivers():
        clusters = asyncio.gather(*(run_cluster(arguments, setup, is_spread) for is_spread in (True, False)))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, clusters.cancel)
        return [failure for failures in await clusters for failure in failures]


def main() -> int:
    arguments = parse_arguments()
    home = Path(tempfile.mkdtemp(prefix="tenure-sites-"))
    try:
        arguments.server = shutil.copy(arguments.server, home / "tenured")
        source = Path(__file__).with_name("slow_disk.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", home / "slow_disk.so", source], check=True)
        commands = {kind: prepare_driver(kind, arguments, home) for kind in arguments.drivers}
    except (OSError, subprocess.CalledProcessError) as error:
        shutil.rmtree(home)
        print(f"cannot prepare the programs under test: {error}", file=sys.stderr)
        return 2

    if failures := asyncio.run(run(arguments, Setup(home, seed=0, commands=commands))):
        print(f"failed: {', '.join(failures)}; logs in {home}")
        return 1

    print("all cases passed")
    shutil.rmtree(home)
    return 0


if __name__ == "__main__":
    sys.exit(main())
