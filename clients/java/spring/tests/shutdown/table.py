#!/usr/bin/env python3
"""Checks that a Spring application ends as expected in each situation of rows.py.

A cell shows the seconds until the exit, after "overlap" if two worked at once, and after "lost" if
accepted work was not completed.
"""

import argparse
import contextlib
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[3] / "conformance"))

from cell import Cell, Outcome  # noqa: E402
from launcher import Members  # noqa: E402
from rows import ROWS, SHORT, THREADS, Row  # noqa: E402

JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
#: Allows for a busy machine, but not for a wasted grace period of 10 s.
TOLERANCE_S = 5
CELLS_AT_ONCE = 10


def build(jars: list[Path], home: Path) -> str:
    """Compile the application against this checkout's library, and return its class path."""
    listing = home / "classpath"
    maven = ["mvn", "--batch-mode", "--quiet", "dependency:build-classpath", f"-Dmdep.outputFile={listing}"]
    subprocess.run(maven, cwd=HERE.parent / "rolling", check=True)

    classpath = ":".join([listing.read_text(), *map(str, jars)])
    options = [*(f"-J{flag}" for flag in JVM_FLAGS), "-proc:none", "-parameters", "-classpath", classpath]
    subprocess.run(["javac", *options, "-d", home / "classes", *HERE.glob("*.java")], check=True)

    # An archive of classes, which halves the time of a start, needs a class path of jars.
    subprocess.run(["jar", "cf", home / "service.jar", "-C", home / "classes", "."], check=True)
    return f"{home / 'service.jar'}:{classpath}"


def measure(cells: list[tuple[Row, str]], classpath: str, binaries: Path, home: Path) -> list[Outcome]:
    def run(row: Row, threads: str, flag: str) -> Outcome:
        java = ["java", *JVM_FLAGS, "-Xmx128m", flag, "-classpath", classpath]
        cell = Cell(row, threads, members.ports[0], home)
        return cell.run([*java, "org.example.shutdown.Service"], binaries / "tenure")

    with contextlib.closing(Members(binaries / "tenured", home, size=1)) as members:
        members.start(0)
        members.wait()

        archive = home / "classes.jsa"
        worker = "request" if any(row.worker == "request" for row, _ in cells) else "thread"
        run(Row(worker, "holds", "archive", expected="2"), "platform", f"-XX:ArchiveClassesAtExit={archive}")

        with ThreadPoolExecutor(CELLS_AT_ONCE) as pool:
            return list(pool.map(lambda cell: run(*cell, f"-XX:SharedArchiveFile={archive}"), cells))


def is_good(outcome: Outcome, expected: Outcome) -> bool:
    if outcome.overlaps or (outcome.loses_work and not expected.loses_work):
        return False
    return outcome.seconds <= expected.seconds + TOLERANCE_S


def report(cells: list[tuple[Row, str]], outcomes: list[Outcome]) -> int:
    """Print the table, and return the number of cells that are worse than expected."""
    print(f"{'':48}{'expected':>13}{'now':>13}")

    failures = 0
    for (row, threads), outcome in zip(cells, outcomes, strict=True):
        expected = row.expected_with(threads)
        remark = f"  yields to: {row.yields_to}" if row.yields_to else ""
        if not is_good(outcome, Outcome.parse(expected)):
            remark = "  FAILED"
            failures += 1

        name = f"{row.name}, {threads}"
        print(f"{name:48}{expected:>13}{outcome!s:>13}{remark}")
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the folder of tenured and tenure")
    parser.add_argument("--short", action="store_true", help="run only a few cells")
    parser.add_argument("--rows", default="", help="run only the rows whose name matches this pattern")
    options = parser.parse_args()

    jars = sorted(HERE.parents[2].glob("*/target/tenure-*.jar"))
    assert len(jars) == 2, f"expected two jars, got {jars}; run `mvn clean package` in clients/java"
    home = Path(tempfile.mkdtemp(prefix="tenure-shutdown-"))
    print(f"after a failure, the logs stay in {home}", flush=True)
    classpath = build(jars, home)

    cells = [(row, threads) for row in ROWS for threads in THREADS]
    cells = [(row, threads) for row, threads in cells if re.search(options.rows, row.name)]
    if options.short:
        cells = [(row, threads) for row, threads in cells if (row.name, threads) in SHORT]
    assert cells, "no row matches"

    outcomes = measure(cells, classpath, options.binaries.resolve(), home)

    if failures := report(cells, outcomes):
        sys.exit(f"{failures} of {len(cells)} cells are worse than expected")
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
