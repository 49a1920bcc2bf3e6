"""Checks with every library that applications outlast outages, recoveries and recreated servers."""

import argparse
import asyncio
import contextlib
import shutil
import sys
import tempfile
from pathlib import Path

from holders.drivers import Driver
from holders.history import Finding
from holders.programs import add_program_arguments, prepare_driver

from .stage import Stage
from .table import ROWS

#: Rows at a time. The longest ones come first, and mostly wait.
CONCURRENCY = 4
#: Seconds for one row.
ROW_LIMIT = 600


async def run_row(home: Path, row: str, drivers: dict[str, Driver], turn: asyncio.Semaphore) -> bool:
    async with turn:
        with contextlib.closing(Stage(home, row, drivers)) as stage:
            try:
                await asyncio.wait_for(ROWS[row](stage), ROW_LIMIT)
            except (Finding, TimeoutError) as error:
                print(f"{row:21}FAILED {error!r}\n{stage.history.timeline()}", flush=True)
                return False
    print(f"{row:21}passed", flush=True)
    return True


async def run(home: Path, commands: dict[str, list[str]], rows: list[str]) -> bool:
    with contextlib.ExitStack() as cleanup:
        drivers = {
            kind: cleanup.enter_context(contextlib.closing(Driver(command, home / f"{kind}.log")))
            for kind, command in commands.items()
        }
        turn = asyncio.Semaphore(CONCURRENCY)
        return all(await asyncio.gather(*(run_row(home, row, drivers, turn) for row in rows)))


def main() -> int:
    parser = argparse.ArgumentParser(prog="outages", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS), help="rows to run (all)")
    add_program_arguments(parser)
    arguments = parser.parse_args()

    home = Path(tempfile.mkdtemp(prefix="tenure-outages-"))
    shutil.copy(arguments.server, home / "tenured")
    shutil.copy(arguments.cli, home / "tenure")
    commands = {kind: prepare_driver(kind, arguments, home) for kind in arguments.drivers if kind != "cli"}
    if not asyncio.run(run(home, commands, arguments.only)):
        print(f"failed; logs in {home}")
        return 1

    print("all rows passed")
    shutil.rmtree(home)
    return 0


if __name__ == "__main__":
    sys.exit(main())
