#!/usr/bin/env python3
"""Measures the CPU time that the list of problems costs one member. Fails above 2 % of a core."""

import argparse
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from json import dumps
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clients/conformance"))
from launcher import Members, post, warn_if_unoptimised

PERCENT_MAX = 2
CONNECTIONS = 16


def register(port: int, numbers: range) -> None:
    """Register 100 instances per service and 10 per host. One in 1,000 is critical."""
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    services = max(1, numbers.stop // 100)
    for number in numbers:
        host = number // 10
        registration = {
            "service": f"service-{number % services}",
            "id": f"instance-{number}",
            "machine": f"host-{host}",
            "endpoints": [{"host": f"10.0.{host >> 8}.{host & 255}", "port": 8000 + number % 10}],
            "incarnation": 1,
            "ttl_s": 86_400,
        }
        health = "HEALTH_PASSING" if number % 1001 else "HEALTH_CRITICAL"
        connection.request(
            "POST", "/v1/registry/register", dumps({"registration": registration, "health": health})
        )
        response = connection.getresponse().read()
        if b'"REGISTERED"' not in response:
            raise RuntimeError(response)


def cpu_seconds(members: Members) -> float:
    fields = Path(f"/proc/{members.processes[0].pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(members: Members, seconds: int) -> float:
    """Return the percentage of a core that a request per second adds, over whole periods of the scan."""
    time.sleep(seconds / 6)
    before = cpu_seconds(members)
    time.sleep(seconds / 3)
    idle = (cpu_seconds(members) - before) / (seconds / 3)

    report = post(members.ports[0], "/v1/problems/list", {})
    started = time.monotonic()
    before = cpu_seconds(members)
    scans = 0
    elapsed = 0.0
    while elapsed < seconds:
        time.sleep(1)
        previous, report = report, post(members.ports[0], "/v1/problems/list", {})
        if report["checked_unix_ms"] != previous["checked_unix_ms"]:
            scans += 1
            elapsed = time.monotonic() - started

    percent = 100 * ((cpu_seconds(members) - before) / elapsed - idle)
    print(f"{len(report['problems'])} problems, incomplete: {report.get('incomplete', 'no')}")
    print(
        f"a scan every {elapsed / scans:.1f} s; {percent:.2f} % of a core above {100 * idle:.2f} % when idle"
    )
    return percent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tenured", type=Path)
    parser.add_argument("--instances", type=int, default=100_000)
    parser.add_argument("--seconds", type=int, default=60)
    arguments = parser.parse_args()
    warn_if_unoptimised(arguments.tenured)

    with tempfile.TemporaryDirectory() as home:
        members = Members(arguments.tenured, Path(home), size=1)
        try:
            members.start(0)
            members.wait()
            shares = [range(first, arguments.instances, CONNECTIONS) for first in range(CONNECTIONS)]
            with ThreadPoolExecutor(CONNECTIONS) as pool:
                list(pool.map(lambda numbers: register(members.ports[0], numbers), shares))
            sys.exit(measure(members, arguments.seconds) > PERCENT_MAX)
        finally:
            members.close()


main()
