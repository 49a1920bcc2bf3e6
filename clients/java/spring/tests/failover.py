#!/usr/bin/env python3
"""Runs three instances of the example, and kills Tenure's leader and the instance that runs the job.

The example is built outside the checkout, from the jars that `mvn install` has installed.
"""

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "conformance"))

import itertools

from launcher import Members, free_ports, url

JVM_FLAGS = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
PERIOD_MS = 3000
#: The versions of Boot, Cloud and ShedLock in the example, and their counterparts for Boot 3.
BOOT_3 = {"4.2.1": "3.5.16", "5.1.1": "4.3.3", "7.12.0": "6.10.0"}


class Run(NamedTuple):
    start_ms: int
    end_ms: int | None
    token: int
    port: int


def build(home: Path, versions: dict[str, str], program: Path | None = None) -> Path:
    """Build a copy of the example with other versions or another program, and return its jar."""
    source = Path(__file__).resolve().parents[1] / "example"
    project = home / "example"
    shutil.copytree(source, project, ignore=shutil.ignore_patterns("target"))
    if program:
        shutil.rmtree(project / "src")
        (project / "src/main/java").mkdir(parents=True)
        shutil.copy(program, project / "src/main/java")

    pom = project / "pom.xml"
    for old, new in versions.items():
        assert f">{old}<" in pom.read_text(), f"the example no longer uses version {old}"
        pom.write_text(pom.read_text().replace(f">{old}<", f">{new}<"))

    env = {"MAVEN_OPTS": " ".join(JVM_FLAGS), **os.environ}
    subprocess.run(["mvn", "-B", "-q", "package"], cwd=project, env=env, check=True)
    return project / "target/reports.jar"


def wait(what: str, condition: Callable[[], bool], pause_s: float = 0.3) -> None:
    start = time.monotonic()
    while time.monotonic() < start + 180:
        with contextlib.suppress(OSError):
            if condition():
                print(f"{what} after {time.monotonic() - start:.1f} s", flush=True)
                return
        time.sleep(pause_s)
    raise TimeoutError(f"expected that {what}")


def peer(port: int) -> int:
    """Return the port of the instance that this one reaches through the load balancer."""
    with urllib.request.urlopen(url(port) + "/peer", timeout=60) as response:
        return int(response.read().split(b":")[1])


def reach_each_other(ports: set[int]) -> bool:
    return all({peer(port) for _ in range(6)} == ports for port in ports)


def read_runs(home: Path) -> list[Run]:
    runs = []
    for log in home.glob("*.out"):
        text = log.read_text()
        ends = {token: int(at) for token, at in re.findall(r"report (\d+) ends at (\d+)\n", text)}
        for token, at in re.findall(r"report (\d+) starts at (\d+)\n", text):
            runs.append(Run(int(at), ends.get(token), int(token), int(log.stem)))
    return sorted(runs, key=lambda run: run.start_ms)


def check(runs: list[Run], killed_ms: int) -> None:
    for earlier, later in itertools.pairwise(runs):
        assert (earlier.end_ms or killed_ms) <= later.start_ms, f"{earlier} overlaps {later}"
        assert earlier.token < later.token, f"the token of {later} did not grow"

    # A slow call may delay a run into the next period, but then its own period has none.
    periods = Counter(run.start_ms // PERIOD_MS for run in runs)
    for period, count in periods.items():
        assert count <= (1 if period - 1 in periods else 2), f"{count} runs from {period * PERIOD_MS} ms"

    print(f"{len(runs)} runs in {len(periods)} different periods, without overlap or repetition")


def exercise(members: Members, instances: dict[int, subprocess.Popen[bytes]]) -> None:
    def runs() -> list[Run]:
        return read_runs(members.home)

    def await_runs() -> None:
        goal = len(runs()) + 3
        wait("the job started three more times", lambda: len(runs()) >= goal, pause_s=0.02)

    alive = set(instances)
    wait("three instances reach each other", lambda: reach_each_other(alive))
    await_runs()

    members.kill(members.find_leader())
    assert reach_each_other(alive), "discovery failed during the election"
    await_runs()

    holder = runs()[-1].port
    instances[holder].kill()
    instances[holder].wait()
    killed_ms = time.time_ns() // 1_000_000
    alive.remove(holder)
    wait("the survivors reach only each other", lambda: reach_each_other(alive))
    await_runs()

    # An orderly stop during a run lets the run finish, and fails no request.
    leaving = runs()[-1].port
    (last,) = alive - {leaving}
    instances[leaving].terminate()
    while instances[leaving].poll() is None:
        assert peer(last) in alive
    assert reach_each_other({last})
    assert all(run.end_ms for run in runs() if run.port == leaving)

    check(runs(), killed_ms)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tenured", type=Path)
    parser.add_argument("--boot-3", action="store_true", help="use Spring Boot 3.5 and ShedLock 6")
    options = parser.parse_args()

    home = Path(tempfile.mkdtemp(prefix="tenure-spring-"))
    print(f"after a failure, the logs stay in {home}", flush=True)
    jar = build(home, BOOT_3 if options.boot_3 else {})

    with contextlib.ExitStack() as stack:
        members = stack.enter_context(contextlib.closing(Members(options.tenured.resolve(), home)))
        for number in range(3):
            members.start(number)
        members.wait()

        instances = {}
        for port in free_ports(3):
            properties = [f"--server.port={port}", f"--tenure.endpoints={members.endpoints}"]
            properties.append("--tenure.shedlock-prefix=shedlock/")
            with (home / f"{port}.out").open("w") as log:
                command = ["java", *JVM_FLAGS, "-jar", str(jar), *properties]
                instances[port] = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(instances[port].kill)
        exercise(members, instances)
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
