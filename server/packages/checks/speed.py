#!/usr/bin/env python3
"""Compares puts, linearizable reads and locks of two servers. Fails if one has lost over a tenth.

The speed of a virtual machine varies by more than that within seconds. Both servers therefore run
at the same time on one core, where the kernel interleaves them, and their clients share another.
This measures CPU cost; `just bench` also shows waiting for the disk.

A server may have flags. This checks that the event history costs locks at most 3 %:

    speed.py tenure-bench 'tenured --event-history=false' tenured --workload lock --ratio-min 0.97
"""

import argparse
import contextlib
import json
import os
import shlex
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


def measure_throughput(bench: str, workload: str, server: Members) -> float:
    load = ["--endpoints", server.endpoints, "--clients", "64", "--warmup", "2s", "--duration", "8s"]
    report = subprocess.check_output([bench, *shlex.split(workload), *load, "--json", "--quiet"])
    return float(json.loads(report)["throughput_per_s"])


def measure_ratio(bench: str, workload: str, programs: list[list[str]]) -> float:
    """Return the second program's throughput as a multiple of the first one's."""
    with contextlib.ExitStack() as stack:
        # Child processes inherit the affinity.
        os.sched_setaffinity(0, CORES[:1])
        servers = []
        for program, *flags in programs:
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
            server = stack.enter_context(contextlib.closing(Members(program, home, size=1)))
            server.start(0, *flags)
            server.wait()
            servers.append(server)

        os.sched_setaffinity(0, CORES[-1:])
        with ThreadPoolExecutor() as threads:
            earlier, current = threads.map(partial(measure_throughput, bench, workload), servers)
        return current / earlier


def split_command(text: str) -> list[str]:
    return [text] if Path(text).exists() else shlex.split(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bench", help="the program tenure-bench")
    parser.add_argument("servers", nargs=2, type=split_command, help="the earlier and the current tenured")
    parser.add_argument("--workload", action="append", help="default: put, range and lock")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--ratio-min", type=float, default=0.9)
    arguments = parser.parse_args()
    for program, *_ in arguments.servers:
        warn_if_unoptimised(program)

    slower = []
    rounds = range(arguments.rounds)
    for workload in arguments.workload or ("put", "range", "lock"):
        ratios = [measure_ratio(arguments.bench, workload, arguments.servers) for _ in rounds]
        median = statistics.median(ratios)
        print(f"{workload}: {median:.3f} times the earlier server ({min(ratios):.2f} to {max(ratios):.2f})")
        if median < arguments.ratio_min:
            slower.append(workload)

    if slower:
        sys.exit(f"speed.py: too slow: {', '.join(slower)}")


if __name__ == "__main__":
    main()
