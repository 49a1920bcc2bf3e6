#!/usr/bin/env python3
"""Compares puts, linearizable reads and locks of two servers. Fails if one has lost over a tenth.

The speed of a virtual machine varies by more than that within seconds. Both servers therefore run
at the same time on one core, where the kernel interleaves them, and their clients share another.
This measures CPU cost; `just bench` also shows waiting for the disk.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "clients/conformance"))
from launcher import Members, warn_if_unoptimised

CORES = sorted(os.sched_getaffinity(0))
ROUNDS = 3
RATIO_MIN = 0.9


def measure_throughput(bench: str, workload: str, server: Members) -> float:
    load = ["--endpoints", server.endpoints, "--clients", "64", "--warmup", "2s", "--duration", "8s"]
    report = subprocess.check_output([bench, workload, *load, "--json", "--quiet"])
    return float(json.loads(report)["throughput_per_s"])


def measure_ratio(bench: str, workload: str, programs: list[str]) -> float:
    """Return the second program's throughput as a multiple of the first one's."""
    with contextlib.ExitStack() as stack:
        # Child processes inherit the affinity.
        os.sched_setaffinity(0, CORES[:1])
        servers = []
        for program in programs:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
            server = stack.enter_context(contextlib.closing(Members(program, home, size=1)))
            server.start(0)
            server.wait()
            servers.append(server)

        os.sched_setaffinity(0, CORES[-1:])
        with ThreadPoolExecutor() as threads:
            earlier, current = threads.map(partial(measure_throughput, bench, workload), servers)
        return current / earlier


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bench", help="the program tenure-bench")
    parser.add_argument("servers", nargs=2, help="the earlier and the current tenured")
    arguments = parser.parse_args()
    for program in arguments.servers:
        warn_if_unoptimised(program)

    slower = []
    for workload in ("put", "range", "lock"):
        ratios = [measure_ratio(arguments.bench, workload, arguments.servers) for _ in range(ROUNDS)]
        median = statistics.median(ratios)
        print(f"{workload}: {median:.2f} times the earlier server ({min(ratios):.2f} to {max(ratios):.2f})")
        if median < RATIO_MIN:
            slower.append(workload)

    if slower:
        sys.exit(f"speed.py: too slow: {', '.join(slower)}")


if __name__ == "__main__":
    main()
