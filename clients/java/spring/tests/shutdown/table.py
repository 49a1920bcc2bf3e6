#!/usr/bin/env python3
"""Checks that a Spring application ends at least as well as with every released library.

A cell shows the seconds until the exit, after "overlap" if two worked at once, and after "lost" if
accepted work was not completed. released.json has the cells of the releases.
"""

from __future__ import annotations

import argparse
import contextlib
import json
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

RELEASED = HERE / "released.json"
JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
SERVICE_FLAGS = ["-Xmx128m", "-Djdk.tracePinnedThreads=short"]
#: Allows for a busy machine, but not for a wasted grace period of 10 s.
TOLERANCE_S = 5
CELLS_AT_ONCE = 10
#: JDK 21 prints this frame if a virtual thread blocks inside one of the library's monitors.
PINNED = re.compile(r"org\.example\.tenure\..* <== monitors")


def build(jdk: Path, jars: list[Path], home: Path) -> str:
    """Compile the application against this checkout's library, and return its class path without that."""
    listing = home / "classpath"
    maven = ["mvn", "--batch-mode", "--quiet", "dependency:build-classpath", f"-Dmdep.outputFile={listing}"]
    subprocess.run(maven, cwd=HERE.parent / "rolling", check=True)
    frameworks = listing.read_text()

    classpath = ":".join([*map(str, jars), frameworks])
    options = [*(f"-J{flag}" for flag in JVM_FLAGS), "-proc:none", "-parameters", "-classpath", classpath]
    subprocess.run([jdk / "bin/javac", *options, "-d", home / "classes", *HERE.glob("*.java")], check=True)

    # An archive of classes, which halves the time of a start, needs a class path of jars.
    subprocess.run([jdk / "bin/jar", "cf", home / "service.jar", "-C", home / "classes", "."], check=True)
    return f"{home / 'service.jar'}:{frameworks}"


def measure(
    cells: list[tuple[Row, str]], jdk: Path, classpath: str, binaries: Path, home: Path
) -> list[Outcome]:
    def run(row: Row, threads: str, flag: str) -> Outcome:
        java = [str(jdk / "bin/java"), *JVM_FLAGS, *SERVICE_FLAGS, flag, "-classpath", classpath]
        cell = Cell(row, threads, members.ports[0], home)
        return cell.run([*java, "org.example.shutdown.Service"], binaries / "tenure")

    with contextlib.closing(Members(binaries / "tenured", home, size=1)) as members:
        members.start(0)
        members.wait()

        archive = home / "classes.jsa"
        worker = "request" if any(row.worker == "request" for row, _ in cells) else "thread"
        run(Row(worker, "holds", "archive"), "platform", f"-XX:ArchiveClassesAtExit={archive}")

        with ThreadPoolExecutor(CELLS_AT_ONCE) as pool:
            return list(pool.map(lambda cell: run(*cell, f"-XX:SharedArchiveFile={archive}"), cells))


def is_good(row: Row, threads: str, outcome: Outcome, released: list[Outcome]) -> bool:
    best = min(released)
    conflict = row.conflict_with(threads)
    loses_work = best.loses_work or bool(conflict and threads in conflict.loses_work)
    seconds = conflict.seconds if conflict else row.seconds or best.seconds
    if outcome.overlaps or outcome.loses_work > loses_work:
        return False

    # Work that all releases have lost may take its time.
    return outcome.loses_work < best.loses_work or outcome.seconds <= seconds + TOLERANCE_S


def report(cells: list[tuple[Row, str]], outcomes: list[Outcome], table: dict[str, dict[str, str]]) -> int:
    """Print the table, and return the number of cells that are worse than a release."""
    versions = sorted({version for cell in table.values() for version in cell})
    print(f"{'':48}" + "".join(f"{column:>13}" for column in [*versions, "now"]))

    failures = 0
    for (row, threads), outcome in zip(cells, outcomes):
        name = f"{row.name}, {threads}"
        conflict = row.conflict_with(threads)
        remark = f"  yields to: {conflict.other}" if conflict else ""
        if not is_good(row, threads, outcome, list(map(Outcome.parse, table[name].values()))):
            remark = "  FAILED"
            failures += 1

        columns = [*(table[name].get(version, "-") for version in versions), str(outcome)]
        print(f"{name:48}" + "".join(f"{column:>13}" for column in columns) + remark)
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the folder of tenured and tenure")
    parser.add_argument("jdk", type=Path, help="the folder of a JDK 21 or later")
    parser.add_argument("--short", action="store_true", help="run only a few cells")
    parser.add_argument("--rows", default="", help="run only the rows whose name matches this pattern")
    parser.add_argument("--record", type=Path, metavar="JARS", help="record the release in this folder")
    options = parser.parse_args()

    jars = sorted(HERE.parents[2].glob("*/target/tenure-*.jar"))
    assert len(jars) == 2, f"expected two jars, got {jars}; run `mvn clean package` in clients/java"
    home = Path(tempfile.mkdtemp(prefix="tenure-shutdown-"))
    print(f"after a failure, the logs stay in {home}", flush=True)
    classpath = build(options.jdk, jars, home)

    cells = [(row, threads) for row in ROWS for threads in THREADS]
    cells = [(row, threads) for row, threads in cells if re.search(options.rows, row.name)]
    if options.short:
        cells = [(row, threads) for row, threads in cells if (row.name, threads) in SHORT]
    if options.record:
        jars = sorted(options.record.resolve().glob("tenure-*.jar"))
        version = jars[0].stem.removeprefix("tenure-client-")
        cells = [(row, threads) for row, threads in cells if (version, row.worker) != ("0.4.0", "listener")]
    assert cells, "no row matches"

    classpath = ":".join([classpath, *map(str, jars)])
    outcomes = measure(cells, options.jdk, classpath, options.binaries.resolve(), home)

    table = json.loads(RELEASED.read_text())
    if options.record:
        for (row, threads), outcome in zip(cells, outcomes):
            table.setdefault(f"{row.name}, {threads}", {})[version] = str(outcome)
        lines = [f'  "{name}": {json.dumps(cell, sort_keys=True)}' for name, cell in sorted(table.items())]
        RELEASED.write_text("{\n" + ",\n".join(lines) + "\n}\n")
    elif failures := report(cells, outcomes, table):
        sys.exit(f"{failures} of {len(cells)} cells are worse than with a release")
    elif pinning := [log.name for log in home.glob("*.log") if PINNED.search(log.read_text())]:
        sys.exit(f"the library has pinned a virtual thread in {pinning}")
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
