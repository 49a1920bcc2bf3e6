"""Checks with every client that an election gets a working leader, or is listed as a problem."""

import argparse
import asyncio
import contextlib
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from holders.api import Refused
from holders.deployment import USER, Deployment
from holders.episode import Setup
from holders.history import Finding
from holders.members import MEMBERS, Access
from holders.programs import add_program_arguments, prepare_driver
from holders.proxy import Link
from holders.scheduled import Outage

from .table import FAULT_SECONDS, OUTAGE_ROWS, ROWS, USER_ROWS, Cell


class DirectDeployment(Deployment):
    """Has no proxies, which would accept the connections that a dead member's host refuses."""

    token_seconds = 300

    async def connect(self, link: Link, order: list[int]) -> Access:
        endpoints = ",".join(f"127.0.0.1:{self.ports[member]}" for member in order)
        return Access(endpoints, user=USER, password=self.password) if self.has_users else Access(endpoints)


async def run_cell(cell: Cell) -> bool:
    title = f"{cell.row:17}{cell.kind:10}"
    try:
        await ROWS[cell.row](cell)
        print(f"{title}passed", flush=True)
        return True
    except (Finding, Refused) as error:
        print(f"{title}FAILED {error}\n{cell.history.timeline()}", flush=True)
        return False
    finally:
        await cell.close()


async def cause_outage(cluster: Deployment, outage: Outage, cells: list[Cell]) -> None:
    for cell in cells:
        await cell.is_prepared.wait()
    for member in MEMBERS:
        cluster.kill(member)
    outage.started.set()

    await asyncio.sleep(FAULT_SECONDS)
    await cluster.heal()
    outage.ended.set()


async def run_row(setup: Setup, row: str) -> bool:
    """Run a row with all drivers at once, in a cluster of its own. Return whether it passed."""
    cluster = DirectDeployment(setup.home, row, ("user",) if row in USER_ROWS else (), jwt=False)
    with contextlib.closing(cluster):
        await cluster.deploy()
        outage = Outage()
        cells = [Cell(setup, cluster, row, kind, outage) for kind in setup.commands]
        results = asyncio.gather(*map(run_cell, cells))
        if row in OUTAGE_ROWS:
            await cause_outage(cluster, outage, cells)
        return all(await results)


async def run(setup: Setup, rows: list[str]) -> bool:
    task = asyncio.current_task()
    assert task
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)

    with setup.running_drivers():
        results = [await run_row(setup, row) for row in rows]
    return all(results)


def main() -> int:
    parser = argparse.ArgumentParser(prog="candidates", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="rows to run (all)")
    add_program_arguments(parser)
    arguments = parser.parse_args()

    home = Path(tempfile.mkdtemp(prefix="tenure-candidates-"))
    try:
        shutil.copy(arguments.server, home / "tenured")
        shutil.copy(arguments.cli, home / "tenure")
        commands = {kind: prepare_driver(kind, arguments, home) for kind in arguments.drivers}
    except (OSError, subprocess.CalledProcessError) as error:
        shutil.rmtree(home)
        print(f"cannot prepare the programs under test: {error}", file=sys.stderr)
        return 2

    if not asyncio.run(run(Setup(home, seed=0, commands=commands), arguments.only)):
        print(f"failed; logs in {home}")
        return 1

    print("all rows passed")
    shutil.rmtree(home)
    return 0


if __name__ == "__main__":
    sys.exit(main())
