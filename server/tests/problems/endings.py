"""Ends leaders and instances in every way, through each client, and checks what is reported when.

    endings.py BIN          the command line and Python
    endings.py BIN --all    all clients

The list, `tenure doctor`, the console and the alerts of a real Prometheus must agree.
"""

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from stage import ROOT, TIMEOUT_S, Stage, wait_for

APPLICATIONS = Path(__file__).resolve().with_name("endings")
KINDS = ("election", "service")
ERRORS = {"election": "election-vacant", "service": "service-down"}

#: Each situation has its steps, the steps that follow a minute later, and its result: `error` from the
#: start, `warning` from two minutes to a day, or nothing. Only the command line knows that work has
#: finished; for a library, a block that returns is a stop.
SITUATIONS = {
    "rollout": ("start a, start b, stop a, start c, stop b", "", ""),
    "scaling-down": ("start a, start b, stop a", "", ""),
    "reboot": ("start a, stop a", "start a", ""),
    "scaling-to-zero": ("start a, stop a", "", "warning"),
    "retired": ("start a, stop a", "retire", ""),
    "preview/temporary": ("start a, stop a", "", ""),
    "one-off": ("start a, finish a", "", "warning unless finished"),
    "daemon": ("start a, daemonize a", "", "error unless a library"),
    "crash": ("start a, crash a", "", "error"),
    "failed-rollout": ("start a, start b, stop a, stop b", "", "warning"),
}

#: Returns the command of a process from its kind, name and ID.
Client = Callable[[str, str, str], list[str]]


def build_clients(stage: Stage, builds_all: bool) -> dict[str, Client]:
    endpoints = stage.members.endpoints

    def command_line(kind: str, name: str, identity: str) -> list[str]:
        words = (
            ["elect", "--value=127.0.0.1:80"]
            if kind == "election"
            else ["register", "--port=80", "--shutdown-delay=0s"]
        )
        script = "read -r line; case $line in crash) exit 1;; daemonize) sleep 600 & ;; esac"
        options = [name, "--id", identity, "--endpoints", endpoints]
        return [str(stage.binaries / "tenure"), *words, *options, "--", "sh", "-c", script]

    def library(*command: object) -> Client:
        return lambda *arguments: [*map(str, command), endpoints, *arguments]

    clients: dict[str, Client] = {"cli": command_line}
    for form in ("block", "handle"):
        clients[f"python-{form}"] = library(sys.executable, "-B", APPLICATIONS / "application.py", form)
    if not builds_all:
        return clients

    def build(language: str) -> list[str]:
        (stage.home / language).mkdir()
        script = ROOT / "clients" / language / "driver"
        return subprocess.check_output([script, stage.home / language], text=True).splitlines()

    node, _ = build("node")
    *java, classpath, _ = build("java")
    javac = ["javac", "-classpath", classpath, "-d", stage.home / "java", APPLICATIONS / "Application.java"]
    go = ["go", "build", "-C", ROOT / "clients/go", "-o", stage.home / "go", APPLICATIONS / "application.go"]
    for command in (javac, go):
        subprocess.run(list(map(str, command)), check=True)

    return clients | {
        "rust": library(stage.binaries / "examples/ending"),
        "go": library(stage.home / "go"),
        "node": library(node, APPLICATIONS / "application.mjs", stage.home / "node/dist/src/index.js"),
        "java": library(*java, classpath, "Application"),
    }


class Cell:
    """One situation of an election or a service, with one client."""

    def __init__(self, stage: Stage, situation: str, kind: str, client: tuple[str, Client]) -> None:
        self.stage = stage
        self.kind = kind
        self.is_command_line = client[0] == "cli"
        self.command = client[1]
        self.name = f"{situation}-{client[0]}-{kind}"
        self.first_steps, self.later_steps, self.result = SITUATIONS[situation]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def play(self, steps: str) -> None:
        for step in filter(None, steps.split(", ")):
            action, _, identity = step.partition(" ")
            if action == "retire":
                self.stage.tenure(f"retire {self.kind} {self.name}")
            elif action == "start":
                self.start(identity)
            else:
                self.end(self.processes.pop(identity), action)
            try:
                wait_for(set(self.processes), self.present)
            except AssertionError as error:
                exits = {identity: process.poll() for identity, process in self.processes.items()}
                error.add_note(f"in {self.name}, after `{step}`; exit codes: {exits}")
                raise

    def start(self, identity: str) -> None:
        environment = os.environ | {"PYTHONPATH": str(ROOT / "clients/python/src")}
        command = self.command(self.kind, self.name, identity)
        self.processes[identity] = subprocess.Popen(
            command, env=environment, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL
        )

    def end(self, process: subprocess.Popen[bytes], action: str) -> None:
        if action == "stop" and self.is_command_line:
            process.terminate()
            process.wait(TIMEOUT_S)
        is_told = action == "crash" or (action == "daemonize" and self.is_command_line)
        process.communicate(f"{action}\n".encode() if is_told else b"", TIMEOUT_S)

    def present(self) -> set[str]:
        """Return the IDs of the instances, or of the leader and the candidates."""
        if self.kind == "service":
            found = self.stage.call("/v1/registry/lookup", services={"service": self.name})
            return {instance["registration"]["id"] for instance in found.get("instances", [])}

        state = self.stage.call("/v1/elections/leader", name=self.name, detail=True)
        # A candidate that is stopped before its election has no term whose end could be reported.
        if state.get("vacant") and state.get("candidates"):
            return {"a candidate that is not elected yet"}
        leader = [] if state.get("vacant") else [state["term"]["leader"]]
        return {candidate["id"] for candidate in [*leader, *state.get("candidates", [])]}

    def errors(self) -> list[str]:
        is_daemon = self.result == "error unless a library" and self.is_command_line
        return [f"{ERRORS[self.kind]} {self.name}"] if is_daemon or self.result == "error" else []

    def warnings(self) -> list[str]:
        is_stop = " unless " in self.result and not self.is_command_line
        return [f"{self.kind}-stopped {self.name}"] if is_stop or self.result == "warning" else []

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.communicate()


def check_table(stage: Stage, cells: list[Cell]) -> None:
    def play(steps: Callable[[Cell], str], cells: list[Cell]) -> None:
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda cell: cell.play(steps(cell)), cells))

    # The stops whose minute counts come last, because a slow machine needs minutes for all.
    cells.sort(key=lambda cell: bool(cell.later_steps or cell.warnings()))
    play(lambda cell: cell.first_steps, cells)
    errors = [error for cell in cells for error in cell.errors()]
    warnings = [warning for cell in cells for warning in cell.warnings()]

    stage.expect(*errors)
    play(lambda cell: cell.later_steps, cells)
    stage.advance_to(2)
    stage.expect(*errors, *warnings)

    expected = {subject.split()[1] for subject in errors + warnings}
    # Alerts have no delay here, so a member may raise one while the clocks jump or the machine is busy.
    fired = 'count_over_time(ALERTS{alertstate="firing", code=~"(election|service|host)-.*"}[1h])'
    wait_for(expected, lambda: {labels.get("name") for labels in stage.query(fired)})

    stage.advance_to(24 * 60)
    stage.expect(*errors)
    print(f"{len(cells)} cells: {len(errors)} errors, {len(warnings)} warnings, and no other alert")


def main() -> None:
    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        stage = Stage(Path(sys.argv[1]).resolve(), home, cleanup, temporary_names="preview/")
        cells = [
            cleanup.enter_context(contextlib.closing(Cell(stage, situation, kind, client)))
            for client in build_clients(stage, "--all" in sys.argv).items()
            for situation in SITUATIONS
            for kind in KINDS
        ]
        check_table(stage, cells)


main()
