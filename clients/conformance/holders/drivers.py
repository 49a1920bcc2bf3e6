"""Controls the clients under test: driver processes for the libraries, and the CLI."""

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import sys
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path

from .history import Event, History, Request, assume, now
from .members import Access, environment
from .proxy import Link
from .waiting import until

DRIVERS = ("rust", "blocking", "asyncio", "go", "node", "java", "cli")
MULTI_LOCK_DRIVERS = ("blocking", "asyncio", "go")
HERE = Path(__file__).resolve().parent
#: The CLI's command has no handle to check. Near its deadline it is killed by a process that a loaded
#: machine may schedule late, so this many seconds at its end do not count.
KILL_LATENCY = 1.5
#: `CLOCK_BOOTTIME` minus `CLOCK_MONOTONIC`. A delay between the two readings only lowers a sample.
CLOCK_OFFSET = max(now() - time.monotonic() for _ in range(100))


class Process:
    """A child whose output is passed on line by line."""

    def __init__(
        self,
        command: list[str],
        on_line: Callable[[str], None],
        on_exit: Callable[[int], None],
        errors: int = subprocess.STDOUT,
    ) -> None:
        self.child = subprocess.Popen(
            command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            env=environment(),
        )
        assert self.child.stdin
        self.input = self.child.stdin
        self.reading = asyncio.create_task(self.read(on_line, on_exit))

    async def read(self, on_line: Callable[[str], None], on_exit: Callable[[int], None]) -> None:
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        pipe, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, self.child.stdout)

        with contextlib.closing(pipe):
            async for line in reader:
                on_line(line.decode(errors="replace").rstrip())
        on_exit(await asyncio.to_thread(self.child.wait))

    def is_stopped(self) -> bool:
        try:
            flags = os.WSTOPPED | os.WEXITED | os.WNOHANG | os.WNOWAIT
            return os.waitid(os.P_PID, self.child.pid, flags) is not None
        except ChildProcessError:
            return True

    def close(self) -> None:
        self.reading.cancel()
        self.child.kill()
        self.input.close()


class Driver(Process):
    """A process that hosts any number of clients of one library."""

    def __init__(self, command: list[str], log: Path) -> None:
        with log.open("a") as errors:
            super().__init__(command, self.on_line, self.on_exit, errors.fileno())
        self.log = log
        #: By job and client. They stay after `done`, because a write may return later.
        self.histories: weakref.WeakValueDictionary[str, History] = weakref.WeakValueDictionary()

    def send(self, op: str, **fields: object) -> None:
        # `on_exit` reports a driver that has ended.
        with contextlib.suppress(BrokenPipeError, ValueError):
            self.input.write(json.dumps({"op": op, **fields}).encode() + b"\n")

    def on_line(self, line: str) -> None:
        event = Event(**json.loads(line))
        if history := self.histories.get(event.job):
            history.events.append(event)

    def on_exit(self, code: int) -> None:
        for job, history in self.histories.items():
            if job in history.requests and not history.of(job, "done"):
                history.note("crash", f"the driver exited with code {code}; see {self.log}", job)
                history.note("done", job=job)


@dataclasses.dataclass(eq=False)
class Job:
    """One acquisition and its user code."""

    id: str
    client: Client
    request: Request
    #: The label by which the job is recognized in the server's responses.
    label: tuple[str, str] = ("", "")

    def saw(self, *kinds: str) -> list[Event]:
        return self.client.history.of(self.id, *kinds)

    def is_running(self) -> bool:
        return bool(self.saw("enter")) and not self.saw("lost", "exit", "done")

    def order(self, op: str) -> None:
        if not self.saw("done"):
            self.client.history.note("order", op, self.id)
            self.client.order(self, op)

    async def reaches(self, *kinds: str, rule: str = "stuck") -> None:
        """Wait for one of these events, or for the end of the job."""
        await until(lambda: self.saw(*kinds, "done"), rule, f"{self.id} never reached '{kinds[0]}'")

    async def running(self) -> Job:
        await self.reaches("tick")
        assume(self.is_running(), f"{self.id} ended early")
        return self


class Client(ABC):
    """An application with its own link to the members."""

    def __init__(self, name: str, history: History, link: Link, access: Access, ttl: int) -> None:
        self.name = name
        self.history = history
        self.link = link
        self.ttl = ttl
        self.access = access
        self.jobs: list[Job] = []
        #: The processes that serve only this client.
        self.processes: list[Process] = []

    def start(self, request: Request) -> Job:
        job = Job(f"{self.name}.{len(self.jobs)}", self, request)
        self.jobs.append(job)
        self.history.requests[job.id] = request
        self.history.note("start", f"{request.mode} {' '.join(request.names)}, TTL {self.ttl}", job.id)
        self.launch(job)
        return job

    async def inject(self, fault: str) -> None:
        if fault == "pause-driver":
            for process in self.processes:
                process.child.send_signal(signal.SIGSTOP)
                await until(process.is_stopped, "stuck", f"{self.name} did not pause")
        else:
            self.link.inject(fault)
        self.history.note("fault", fault, self.name)

    def kill(self) -> None:
        for process in self.processes:
            process.close()
        for job in self.jobs:
            self.history.note("done", "killed", job.id)

    def heal(self) -> None:
        self.history.note("heal", job=self.name)
        self.link.heal()
        for process in self.processes:
            process.child.send_signal(signal.SIGCONT)

    @abstractmethod
    def launch(self, job: Job) -> None: ...

    @abstractmethod
    def order(self, job: Job, op: str) -> None: ...

    @abstractmethod
    def close(self) -> None:
        """Close the client without a grace period."""


class LibraryClient(Client):
    """A client of a library. Its jobs share a session, which outlives them."""

    def __init__(
        self, name: str, history: History, link: Link, access: Access, ttl: int, driver: Driver, timeout: int
    ) -> None:
        super().__init__(name, history, link, access, ttl)
        self.driver = driver
        self.is_open = True
        driver.histories[name] = history
        driver.send("open", client=name, ttl=ttl, timeout=timeout, offset=CLOCK_OFFSET, **access.settings())

    def launch(self, job: Job) -> None:
        job.label = ("job", job.id)
        self.driver.histories[job.id] = self.history
        self.driver.send("start", client=self.name, job=job.id, **dataclasses.asdict(job.request))

    def order(self, job: Job, op: str) -> None:
        self.driver.send(op, job=job.id)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self.driver.send("close", client=self.name)

    def shut_down(self, grace: float) -> None:
        self.history.note("order", f"shutdown within {grace} s", self.name)
        self.driver.send("shutdown", client=self.name, grace=grace)


class CliClient(Client):
    """Runs `tenure lock`, `tenure sem` or `tenure elect` for each job."""

    def __init__(
        self, name: str, history: History, link: Link, access: Access, ttl: int, command: list[str]
    ) -> None:
        super().__init__(name, history, link, access, ttl)
        self.command = command

    def launch(self, job: Job) -> None:
        request = job.request
        arguments = {
            "exclusive": ["lock"],
            "shared": ["lock", "--shared"],
            "permits": ["sem", f"--permits={request.permits}"],
            "term": ["elect", f"--id={request.candidate}", f"--priority={request.priority}"],
        }[request.mode]
        arguments += [request.names[0], f"--ttl={self.ttl}s"]
        arguments += [f"--{name}={value}" for name, value in self.access.settings().items()]
        if request.delay:
            arguments.append(f"--delay={request.delay}s")
        if request.slot:
            arguments += [f"--slot={request.slot}", "--retry"]
        far_from_deadline = now() + self.ttl / 2

        def on_line(line: str) -> None:
            text, marker, event = line.partition("@job ")
            if text:
                self.history.note("log", text, job.id)
            if marker:
                kind, clock, token = event.split()
                time = float(clock)
                counted = max(min(time, far_from_deadline), time - KILL_LATENCY) if kind == "tick" else 0
                self.history.events.append(Event(time, job.id, kind, int(token), counted))

        command = [*self.command, *arguments, "--", sys.executable, "-IS", str(HERE / "cli_job.py")]
        process = Process(command, on_line, lambda code: self.history.note("done", f"code {code}", job.id))
        self.processes.append(process)
        job.label = ("pid", str(process.child.pid))

    def order(self, job: Job, op: str) -> None:
        process = self.processes[self.jobs.index(job)]
        if op == "cancel":
            process.child.terminate()
        else:
            process.input.close()

    def close(self) -> None:
        for process in self.processes:
            process.child.terminate()
