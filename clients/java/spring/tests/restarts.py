#!/usr/bin/env python3
"""Replaces a Spring Boot process again and again, while its task and its job outlast the TTL.

The application is built outside the checkout, from the jars that `mvn install` has installed.
"""

import argparse
import contextlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "conformance"))

from failover import BOOT_3, JVM_FLAGS, build, wait
from launcher import Members

TTL_S = 5
#: The time that the work continues after the closing. A session without renewals expires within it.
WORK_S = TTL_S + 2


class Worker:
    """A process of Worker.java."""

    def __init__(self, command: list[str], log: Path) -> None:
        self.log = log
        with log.open("w") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output)

    def events(self) -> list[str]:
        return sorted(re.findall(r"event: (.*)\n", self.log.read_text()))


def replace(old: Worker, new: Worker, slot: int) -> None:
    wait("the successor runs", lambda: "Started Worker" in new.log.read_text())
    old.process.terminate()
    wait("the old process shuts down", lambda: "shutting down" in old.log.read_text())
    time.sleep(WORK_S)
    assert not new.events(), f"overlap: {new.events()}"

    old.process.communicate(timeout=180)
    assert old.events() == [f"job {slot} ends", f"job {slot} starts", "task ends", "task starts"], (
        old.events()
    )
    assert " ERROR " not in old.log.read_text(), f"false failure in {old.log}"

    wait("it has taken over", lambda: len(new.events()) >= 2)
    assert new.events() == [f"job {slot + 1} starts", "task starts"], f"repetition: {new.events()}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tenured", type=Path)
    parser.add_argument("--restarts", type=int, default=20)
    parser.add_argument("--boot-3", action="store_true", help="use Spring Boot 3.5 and ShedLock 6")
    options = parser.parse_args()

    home = Path(tempfile.mkdtemp(prefix="tenure-spring-"))
    print(f"after a failure, the logs stay in {home}", flush=True)
    jar = build(home, BOOT_3 if options.boot_3 else {}, Path(__file__).with_name("Worker.java"))
    first_slot = int(time.time())

    with contextlib.ExitStack() as stack:
        members = stack.enter_context(contextlib.closing(Members(options.tenured.resolve(), home, size=1)))
        members.start(0)
        members.wait()

        def start(number: int, slot: int) -> Worker:
            properties = [
                "--spring.main.web-application-type=none",
                f"--tenure.endpoints={members.endpoints}",
                "--tenure.shedlock-prefix=shedlock/",
                f"--tenure.ttl={TTL_S}s",
                "--tenure.shutdown-grace=5m",
                "--spring.task.scheduling.pool.size=2",
                # With a quick takeover, only the renewals keep the successor out.
                f"--tenure.shedlock-quick-takeover={number % 2 == 0}",
                f"--slot={slot}",
            ]
            worker = Worker(["java", *JVM_FLAGS, "-jar", str(jar), *properties], home / f"{number}.out")
            stack.callback(worker.process.kill)
            return worker

        workers = [start(0, first_slot)]
        wait("the first process works", lambda: len(workers[0].events()) == 2)
        for number in range(options.restarts):
            workers.append(start(number + 1, first_slot + number))
            replace(workers[-2], workers[-1], first_slot + number)

    print(f"{options.restarts} restarts without overlap, repetition or false failure")
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
