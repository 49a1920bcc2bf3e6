"""One run of the application: it reaches a row's state beside a rival, and is then shut down."""

import contextlib
import re
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from launcher import free_ports, post
from rows import BLOCKED, DELAYED, REVOKED, Row

#: The time after SIGTERM at which a rival releases the lock for which the work waits.
DELAY_S = 3
#: A successor starts between two thirds of this time and all of it after a revocation.
REVOKED_TTL_S = 12
#: Starts need the processor, and would distort the times of the other cells.
STARTING = threading.Semaphore(1)


class Outcome(NamedTuple):
    overlaps: bool
    loses_work: bool
    seconds: float

    def __str__(self) -> str:
        return "overlap " * self.overlaps + "lost " * self.loses_work + f"{self.seconds:.0f}"

    @classmethod
    def parse(cls, text: str) -> Outcome:
        return cls("overlap" in text, "lost" in text, float(text.split()[-1]))


class Cell:
    def __init__(self, row: Row, threads: str, port: int, home: Path) -> None:
        self.row = row
        self.threads = threads
        self.port = port
        self.name = re.sub(r"\W", "-", f"{row.name} {threads}")
        self.log = home / f"{self.name}.log"
        self.is_election = row.worker == "listener"
        self.stack = contextlib.ExitStack()

    def run(self, java: list[str], tenure: Path) -> Outcome:
        state = self.row.state
        with self.stack:
            with STARTING:
                rival = self.start_rival(tenure) if state in BLOCKED + DELAYED else None
                if rival:
                    self.wait("the rival holds the lock", lambda: bool(self.times("rival-begins")))
                application = self.start_application(java)

            if rival:
                self.wait("the work waits", lambda: bool(self.times("ready")) or self.has_waiter())
            else:
                self.wait("the work runs", lambda: bool(self.times("ready") + self.times("step")))
                self.start_rival(tenure, is_brief=True)
                self.wait("the rival asks", lambda: bool(self.times("rival-ends")) or self.has_waiter())

            self.shut_down(application)
            if rival and state in DELAYED:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    application.wait(DELAY_S)
                rival.communicate(b"\n", timeout=60)

            application.wait(120)
            return self.evaluate(time.time())

    def start(self, command: list[str]) -> subprocess.Popen[bytes]:
        with self.log.open("a") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def start_rival(self, tenure: Path, is_brief: bool = False) -> subprocess.Popen[bytes]:
        """Start another holder of the lock. Unless it is brief, it works until it reads a line."""
        event = "echo event $(date +%s%3N) rival-"
        script = f"{event}begins; {'' if is_brief else 'read line;'} {event}ends"
        subcommand = "elect" if self.is_election else "lock"
        options = ["--endpoints", f"127.0.0.1:{self.port}", "--ttl", "60s"]
        return self.start([str(tenure), subcommand, *options, self.name, "--", "sh", "-c", script])

    def start_application(self, java: list[str]) -> subprocess.Popen[bytes]:
        row = self.row
        arguments = [
            f"worker={row.worker}",
            f"state={row.state}",
            f"name={self.name}",
            f"tenure.endpoints=127.0.0.1:{self.port}",
            f"tenure.ttl={REVOKED_TTL_S if row.state in REVOKED else 60}s",
            "tenure.shedlock-prefix=",
            f"spring.threads.virtual.enabled={self.threads == 'virtual'}",
            "spring.main.keep-alive=true",
            "spring.task.execution.pool.core-size=1",
            *filter(None, [row.option]),
        ]
        if row.worker in ("awaited", "queued"):
            arguments.append("spring.task.execution.shutdown.await-termination=true")
            arguments.append("spring.task.execution.shutdown.await-termination-period=25s")

        [web_port] = free_ports(1)
        if row.worker == "request":
            arguments += ["server.address=127.0.0.1", f"server.port={web_port}"]
        else:
            arguments.append("spring.main.web-application-type=none")

        application = self.start([*java, *(f"--{argument}" for argument in arguments)])
        self.wait("it starts", lambda: bool(self.times("started")) or application.poll() is not None)
        assert application.poll() is None, f"the application has failed; see {self.log}"

        if row.worker == "request":
            connection = self.stack.enter_context(socket.create_connection(("127.0.0.1", web_port)))
            connection.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")
        return application

    def shut_down(self, application: subprocess.Popen[bytes]) -> None:
        if self.row.state in REVOKED:
            status = self.inspect()
            token = (status["term"] if self.is_election else status["holders"][0])["token"]
            path = "/v1/elections/depose" if self.is_election else "/v1/locks/break"
            post(self.port, path, {"name": self.name, "token": token})

        if self.row.state != "lost-exits":
            application.terminate()

    def inspect(self) -> dict[str, Any]:
        if self.is_election:
            return post(self.port, "/v1/elections/leader", {"name": self.name, "detail": True})
        return post(self.port, "/v1/locks/inspect", {"name": self.name})

    def has_waiter(self) -> bool:
        return bool(self.inspect().get("candidates" if self.is_election else "waiters"))

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + 180
        while not condition():
            assert time.monotonic() < deadline, f"expected that {what}; see {self.log}"
            time.sleep(0.1)

    def times(self, event: str) -> list[float]:
        return [int(ms) / 1000 for ms in re.findall(rf"event (\d+) {event}\b", self.log.read_text())]

    def evaluate(self, exited_at: float) -> Outcome:
        begins = min(self.times("rival-begins"), default=exited_at)
        ends = min(self.times("rival-ends"), default=exited_at)
        items = [self.times(f"step {item}") for item in set(re.findall(r" step (\d+)", self.log.read_text()))]

        return Outcome(
            overlaps=any(steps[0] < ends and begins < steps[-1] for steps in items),
            loses_work=len(self.times("completed")) < len(self.times("accepted")),
            seconds=exited_at - self.times("shutdown")[0],
        )
