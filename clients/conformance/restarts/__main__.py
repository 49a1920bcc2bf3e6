"""Restarts applications one instance at a time, and checks that none of their work fails."""

import argparse
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tenure

from . import jobs, services

TESTS = {**dict.fromkeys(jobs.APPLICATIONS, jobs.run), **dict.fromkeys(services.APPLICATIONS, services.run)}


def passes(name: str, count: int) -> bool:
    """Test one application, and print the end of its logs if it fails."""
    with tempfile.TemporaryDirectory() as home, tenure.Client() as db:
        try:
            TESTS[name](db, name, Path(home), count)
        except Exception as error:
            for log in sorted(Path(home).glob("*.log")):
                tail = log.read_text(errors="replace").splitlines()[-20:]
                print(f"== {name}/{log.name}", *tail, sep="\n", file=sys.stderr)
            print(f"{name} failed: {type(error).__name__}: {error}", file=sys.stderr)
            return False
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="restarts", description=__doc__)
    parser.add_argument("--count", type=int, default=20, help="restarts of each application (20)")
    parser.add_argument("applications", nargs="*", help=f"any of {', '.join(TESTS)} (the first two)")
    options = parser.parse_args()
    if unknown := set(options.applications) - TESTS.keys():
        parser.error(f"unknown application {min(unknown)}; choose from {', '.join(TESTS)}")

    with ThreadPoolExecutor(max_workers=2) as pool:
        runs = [
            pool.submit(passes, name, options.count) for name in options.applications or jobs.APPLICATIONS
        ]
    return int(not all(run.result() for run in runs))


if __name__ == "__main__":
    sys.exit(main())
