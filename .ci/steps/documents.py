#!/usr/bin/env python3
"""Runs the code blocks of the README and the tutorials as they are printed.

    .ci/steps/documents.py BINARIES [PAGE...]

Each page gets a scratch directory and a network namespace, so that it can use the default ports.
Commands in `console` and `sh` blocks run in one shell and must succeed. In `console` blocks their
output must match too, except for the parts in VARYING, and the page may add lines that background
commands print. Every other block needs an entry in PAGES that says how to run it, or why it cannot
be run.
"""

import json
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 300

# Patterns in output that differ between runs, and their replacements.
VARYING = [
    (r"(yes +- +)\S+", r"\1HOST"),
    (rf"\b(laptop|{re.escape(socket.gethostname())}):\d+", "HOST:PID"),
    # A revision has few digits only until the first grant.
    (r"\b(token|revision) \d{9,}", r"\1 LARGE"),
    (r"\b(token|revision) \d+", r"\1 SMALL"),
    (r"\d{4}-\d\d-\d\dT[\d:]{8}Z", "TIME"),
    (r"(serving \w+): (the next slot is .*|waiting for its slots)", r"\1: NEXT"),
    # The shell's notice of a killed job.
    (r"(?m)^bash: line \d+: +\d+ Killed .*\n", ""),
    (r"\b(for|in) \d+m?s\b", r"\1 DURATION"),
    (r"\(\d+m?s ago\)", "(AGE)"),
]
# Commands that only read, and that a reader repeats until the state has settled.
QUERIES = ("tenure show ", "tenure why ")
# The step `test` of .ci/run has run this command.
BUILD = "cargo build --workspace --bin tenured --bin tenure && "
# Members in the examples of the client libraries. Each namespace has them on its loopback device.
EXAMPLE_ADDRESSES = ["10.0.0.7", "10.0.0.8"]
# The gRPC guide names no versions, but a new release must not change the result of CI.
GRPC_VERSIONS = "grpcio==1.86.1 grpcio-tools==1.86.1 grpcio-status==1.86.1"


class Failure(Exception):
    """A block that does not work as printed."""


@dataclass(frozen=True)
class Block:
    line: int
    language: str
    text: str


@dataclass(frozen=True)
class Skip:
    """A block that cannot be run."""

    reason: str


@dataclass(frozen=True)
class Shell:
    """Commands. `prints` is text that the last one must print, if the page shows no output."""

    prints: str = ""


@dataclass(frozen=True)
class Interrupt:
    """Commands that get Ctrl-C once they have printed their text in `prints`."""

    prints: tuple[str, ...]


@dataclass(frozen=True)
class Install:
    """Commands that need a package registry, and so run outside the namespace."""

    before: str = ""
    after: str = ""


@dataclass(frozen=True)
class Save:
    """Code that the reader saves in a file, for a later block to run."""

    name: str


@dataclass(frozen=True)
class InstallAndRun:
    """Commands as in Install, then a last one that runs in the namespace and must print `prints`."""

    prints: str


@dataclass(frozen=True)
class Serve:
    """A command that serves on these client ports until the next such command, or the page's end."""

    ports: tuple[int, ...] = (2379,)


@dataclass(frozen=True)
class Program:
    """Code that must print `prints` and exit with `status`."""

    prints: str
    status: int = 0
    # A complete program with BLOCK in place of a block that is a fragment.
    template: str = "BLOCK"
    # Code for the comment that starts with this text, where the page leaves a gap.
    gap: tuple[str, str] | None = None
    # For a program that never ends: a command to repeat until it has printed the text.
    trigger: str = ""


@dataclass(frozen=True)
class Page:
    # Actions by a text that occurs in exactly one block.
    actions: dict[str, Skip | Shell | Interrupt | Install | Save | InstallAndRun | Serve | Program]
    # The page assumes a running member, and `tenure` in the PATH.
    needs_member: bool = True
    environment: dict[str, str] = field(default_factory=dict)
    # A script in this folder that tests the page's code further. It gets the member's process ID.
    test: str = ""


PYTHON_WITH_REQUESTS = """
from unittest.mock import Mock
requests, url = Mock(), "http://localhost/"
BLOCK
print("posts:", requests.post.call_count)
"""

PYTHON_SERVICE = """
import time
from tenure import Client
db = Client()
def ping(): return True
BLOCK
    while not (peer := db.resolve("web").pick()): time.sleep(0.1)
    print("found port", peer.port)
"""

PYTHON_HANDOVER = """
import threading
from tenure import Client
db = Client()
successor = threading.Thread(target=db.election("db/main").lead(id="n2").stand)
def serve_until(stop):
    successor.start()
    stop.wait()
BLOCK
successor.join()
print("the leader is", db.election("db/main").leader().id)
"""

PYTHON_REPLICA = """
from tenure import Client
db = Client()
class replica:
    def position(): return 9000
    def detach(ended_epoch): return 9000
    def promote(): print("promoted")
BLOCK
"""

PYTHON_WORKER = """
import contextlib, signal
from tenure import Client, Closed
def process_batch(held):
    signal.raise_signal(signal.SIGTERM)
    held.check()
BLOCK
print("the loop has ended")
"""

GO_MODULE = """
go mod init example
echo 'package main; import _ "example.org/tenure.git/clients/go"' > main.go
"""

GO_LOCK = """
package main
import ("context"; "fmt")
IMPORTS
type table struct{}
func (table) Write(_ context.Context, row string, token int64) error { fmt.Println("wrote", row); return nil }
func main() {
    ctx, store, row := context.Background(), table{}, "row"
    BLOCK
    if err != nil { panic(err) }
}
"""

GO_KEYS = """
package main
import ("context"; "fmt"; tenure "example.org/tenure.git/clients/go")
func main() {
    db, _ := tenure.Open("127.0.0.1:2379")
    panic(db.Lock("keys").Do(context.Background(), func(ctx context.Context, held *tenure.Locked) error {
        BLOCK
        return err
    }))
}
"""

GO_JOB = """
package main
import ("context"; "fmt"; "time"; tenure "example.org/tenure.git/clients/go")
func bill(context.Context, time.Time) error { fmt.Println("billed"); return nil }
func main() {
    ctx := context.Background()
    db, _ := tenure.Open("127.0.0.1:2379")
    BLOCK
    panic(err)
}
"""

GO_SERVICE = """
package main
import ("context"; "fmt"; "time"; tenure "example.org/tenure.git/clients/go")
func ping(context.Context) error { return nil }
func main() {
    ctx := context.Background()
    db, _ := tenure.Open("127.0.0.1:2379")
    BLOCK
    if err != nil { panic(err) }
    for ; !ok; peer, ok = web.Pick() { time.Sleep(100 * time.Millisecond) }
    fmt.Println("found port", peer.Port, me.Deregister(ctx))
}
"""

GO_RANK = """
package main
import ("context"; "fmt"; tenure "example.org/tenure.git/clients/go")
func stopFollowing(context.Context, int64) error { return nil }
func replayedPosition(context.Context) (int64, error) { fmt.Print("ranked, "); return 9000, nil }
func main() {
    db, _ := tenure.Open("127.0.0.1:2379")
    BLOCK
    err := db.Election("db/ranked").Lead(context.Background(), replica,
        func(context.Context, *tenure.Term) error { fmt.Println("then elected"); return nil })
    if err != nil { panic(err) }
}
"""

GO_HANDOVER = """
package main
import ("context"; "log"; "os/exec"; tenure "example.org/tenure.git/clients/go")
func main() {
    ctx, cancel := context.WithCancel(context.Background())
    db, _ := tenure.Open("127.0.0.1:2379")
    serve := func(int64) func() {
        go db.Election("db/main").Lead(ctx, tenure.Candidate{ID: "n2"},
            func(context.Context, *tenure.Term) error { cancel(); return nil })
        go func() {
            for ctx.Err() == nil {
                exec.Command("target/debug/tenure", "transfer", "db/main", "--to", "n2").Run()
            }
        }()
        return func() {}
    }
    BLOCK
    if err != context.Canceled { panic(err) }
}
"""

GO_SHUTDOWN = """
package main
import (
    "context"; "errors"; "fmt"; "net/http"; "os/signal"; "syscall"; "time"
    tenure "example.org/tenure.git/clients/go"
)
func main() {
    terminated, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
    db, err := tenure.Open("127.0.0.1:2379")
    me, _ := db.Register(terminated, tenure.Instance{Service: "deployed"})
    server := &http.Server{}
    go db.Lock("deployed").Do(context.Background(), func(ctx context.Context, _ *tenure.Locked) error {
        syscall.Kill(syscall.Getpid(), syscall.SIGTERM)
        time.Sleep(3 * time.Second)
        fmt.Println("undisturbed", ctx.Err() == nil)
        return nil
    })
    BLOCK
    if err != nil { panic(err) }
}
"""

GO_WITH_ETCD = """
package main
import (
    "context"; "fmt"
    tenure "example.org/tenure.git/clients/go"
    clientv3 "go.etcd.io/etcd/client/v3"
)
func main() {
    db, _ := tenure.Open("127.0.0.1:2379")
    etcd, _ := clientv3.NewFromURL("127.0.0.1:2379")
    err := db.Lock("etcd").Do(context.Background(), func(ctx context.Context, held *tenure.Locked) error {
        txn := etcd.Txn(ctx)
        BLOCK
        response, err := txn.Commit()
        fmt.Println("succeeded", err == nil && response.Succeeded)
        return err
    })
    if err != nil { panic(err) }
}
"""

PAGES = {
    "README.md": Page(
        {
            BUILD: Serve(),
            "tenure job serve": Interrupt(("one at a time", "serving clock", "Serving HTTP")),
            "from tenure import": Program("written under token"),
            "flowchart": Skip("it is a diagram"),
            "docker build": Skip("it needs Docker, and the release's checks run the image"),
            "cargo test": Skip("the step `test` of .ci/run runs this command"),
        },
        needs_member=False,
        environment={"PYTHONPATH": str(ROOT / "clients/python/src")},
    ),
    "docs/getting-started.md": Page(
        {
            BUILD: Serve(),
            "from tenure import": Save("hello.py"),
            "python hello.py": InstallAndRun("written under token"),
            "import { Tenure }": Save("hello.mjs"),
            "node hello.mjs": InstallAndRun("written under token"),
            "tenure cluster": Serve((2379, 2389, 2399)),
            "tenure get hello": Shell("world"),
        },
        needs_member=False,
    ),
    "docs/guides/keys-and-leases.md": Page({}),
    "docs/guides/http-and-grpc.md": Page(
        {
            "new WebSocket": Program("events:", trigger="curl -sX PUT 127.0.0.1:2379/v1/keys/foo"),
            "pip install": Install(before=f"printf '%s\\n' {GRPC_VERSIONS} > constraints"),
            "# lock.py": Save("lock.py"),
            "# report.py": Save("report.py"),
            "# errors.py": Save("errors.py"),
        },
        environment={"PIP_CONSTRAINT": "constraints"},
        test="lock_client.py",
    ),
    "docs/guides/elect-a-primary.md": Page(
        {
            "final_rank=": Skip("it outlines a call in node.py, which the page runs"),
            "sequenceDiagram": Skip("it is a diagram"),
            "--listen-dns": Serve(),
            "kill -KILL": Shell("survives"),
        },
        needs_member=False,
    ),
    "clients/python/README.md": Page(
        {
            "pip install ./clients": Install(before="python3 -m venv venv"),
            "requests.post": Program("posts: 1", template=PYTHON_WITH_REQUESTS),
            "serve_until": Program(
                "the leader is n2",
                template=PYTHON_HANDOVER,
                trigger="target/debug/tenure transfer db/main --to n2 || true",
            ),
            "rank=": Program(
                "promoted",
                template=PYTHON_REPLICA,
                trigger="target/debug/tenure policy election db/replicated --replicas n1",
            ),
            "check(ping)": Program("found port 8080", template=PYTHON_SERVICE),
            "uvicorn.Server": Skip("the step `rolling-deploy` runs this server"),
            "signal.SIGTERM, lambda": Program("the loop has ended", template=PYTHON_WORKER),
            "db.kv.watch": Program(
                "config/colour",
                template="from tenure import Client\ndb = Client()\nBLOCK",
                trigger="curl -sX PUT 127.0.0.1:2379/v1/keys/config/colour",
            ),
            "--find-links dist": Skip("server/packages/checks/test-servers.py runs it with a release"),
            "TestServer": Skip("server/packages/checks/test-servers.py runs it with a release"),
            "FakeServer": Program("Lost: ", status=1),
        }
    ),
    "clients/go/README.md": Page(
        {
            "go mod edit": Install(
                before=GO_MODULE, after="go get go.etcd.io/etcd/client/v3@ETCD_CLIENT_VERSION"
            ),
            "tenure.Open": Program("wrote row", template=GO_LOCK),
            "WatchAll": Program(
                "todo/8",
                template=GO_KEYS,
                gap=("// Every change", 'fmt.Printf("%v %v %s %v\\n", result, pairs, change, err)'),
                trigger="curl -sX PUT 127.0.0.1:2379/v1/keys/todo/8",
            ),
            "tenure.Schedule": Program(
                "billed", template=GO_JOB, trigger="target/debug/tenure job trigger bills || true"
            ),
            "db.Register": Program("found port 8080", template=GO_SERVICE),
            "term.Handover()": Program("handing over to n2", template=GO_HANDOVER),
            "LiveRank": Program(
                "ranked, then elected",
                template=GO_RANK,
                trigger="target/debug/tenure policy election db/ranked --replicas n1",
            ),
            "db.Shutdown": Program("undisturbed true", template=GO_SHUTDOWN),
            "GuardKey": Program("succeeded true", template=GO_WITH_ETCD),
        }
    ),
    "clients/rust/README.md": Page(
        {
            "[dependencies]": Skip("a new project would compile all dependencies again, for minutes"),
            "#[tokio::main]": Program("found web-1"),
            "axum::serve": Skip("it is a part of an application with other dependencies"),
        }
    ),
}


def read_blocks(text: str) -> Iterator[Block]:
    for match in re.finditer(r"^( *)```(\w*)\n(.*?)^\1```$", text, re.MULTILINE | re.DOTALL):
        body = re.sub(rf"(?m)^{match[1]}", "", match[3])
        yield Block(text.count("\n", 0, match.start()) + 1, match[2], body)


def read_commands(block: Block) -> Iterator[tuple[str, str | None]]:
    """Yields each command with its printed output, which is None outside `console` blocks."""
    lines = block.text.splitlines()
    while lines:
        command = lines.pop(0).removeprefix("$ ")
        while lines and not is_complete(command):
            command += "\n" + lines.pop(0)

        output = []
        while block.language == "console" and lines and not lines[0].startswith("$ "):
            output.append(lines.pop(0))
        yield command, "\n".join(output) if block.language == "console" else None


def is_complete(command: str) -> bool:
    syntax = subprocess.run(["bash", "-n", "-c", command], capture_output=True)
    return syntax.returncode == 0 and not command.endswith("\\")


def stable_lines(output: str) -> list[str]:
    for pattern, replacement in VARYING:
        output = re.sub(pattern, replacement, output)
    return [line.rstrip() for line in output.strip().splitlines()]


def wait_until(condition: Callable[[], bool], subject: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"timed out after {TIMEOUT_S} s while waiting for {subject}")
        time.sleep(0.1)


def stop(process: subprocess.Popen[str], first_signal: int = signal.SIGTERM) -> None:
    """Ends a process that leads a process group, with the rest of the group."""
    if process.poll() is not None:
        return

    with suppress(ProcessLookupError):
        os.killpg(process.pid, first_signal)
    try:
        process.wait(30)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Machine:
    """A reader's machine: a directory that resembles a built checkout, a network, and a shell."""

    def __init__(self, binaries: Path, page: Page, cleanup: ExitStack) -> None:
        self.binaries = binaries
        self.cleanup = cleanup
        self.server: subprocess.Popen[str] | None = None
        self.files = 0
        self.job_logs: list[Path] = []
        # The lines of background commands that the page has shown so far.
        self.job_lines_shown: Counter[str] = Counter()

        scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.home = scratch / "work"
        (self.home / "target").mkdir(parents=True)
        (self.home / "target/debug").symlink_to(binaries)
        (self.home / "clients").symlink_to(ROOT / "clients")
        (self.home / "examples").symlink_to(ROOT / "examples")
        (scratch / "tenure").symlink_to(ROOT)

        inherited = {name: value for name, value in os.environ.items() if not re.match("TENURE|ETCD", name)}
        path = f"{self.home}/venv/bin:{os.environ['PATH']}"
        self.environment = {**inherited, "PATH": path, "PYTHONUNBUFFERED": "1", **page.environment}

        # The shell owns the namespace. Its first response shows that the namespace exists.
        self.shell = subprocess.Popen(
            ["unshare", "--net", "bash", "-o", "pipefail"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=self.home,
            env=self.isolated_environment(),
            start_new_session=True,
        )
        cleanup.callback(stop, self.shell)
        self.type("ip link set lo up")
        for address in EXAMPLE_ADDRESSES:
            self.type(f"ip address add {address}/32 dev lo")

    def isolated_environment(self) -> dict[str, str]:
        return {**self.environment, "no_proxy": "*", "NO_PROXY": "*"}

    def new_file(self, suffix: str) -> Path:
        self.files += 1
        return self.home / f"block{self.files}.{suffix}"

    def type(self, command: str) -> str:
        """Runs a command in the shell, and returns its output. The command must succeed."""
        assert self.shell.stdin and self.shell.stdout
        output = self.new_file("log")
        self.shell.stdin.write(f"eval {shlex.quote(command)} < /dev/null &> {output}; echo $?\n")
        self.shell.stdin.flush()

        if not select.select([self.shell.stdout], [], [], TIMEOUT_S)[0]:
            raise Failure(f"`{command}` did not end within {TIMEOUT_S} s:\n{output.read_text()}")
        status = self.shell.stdout.readline().strip()
        if not status:
            raise Failure(f"the shell ended at `{command}`; network namespaces need root")
        if status != "0":
            raise Failure(f"`{command}` exited with status {status}:\n{output.read_text()}")
        return output.read_text()

    def start(self, command: str) -> tuple[subprocess.Popen[str], Path]:
        """Starts a command in the namespace, as in another terminal. Returns it with its log."""
        log = self.new_file("log")
        with log.open("w") as output:
            process = subprocess.Popen(
                ["nsenter", f"--net=/proc/{self.shell.pid}/ns/net", "bash", "-c", command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                text=True,
                cwd=self.home,
                env=self.isolated_environment(),
                start_new_session=True,
            )
        self.cleanup.callback(stop, process)
        return process, log

    def install(self, commands: str) -> None:
        """Runs commands outside the namespace."""
        result = subprocess.run(
            ["bash", "-e", "-c", commands],
            capture_output=True,
            text=True,
            cwd=self.home,
            env=self.environment,
            timeout=TIMEOUT_S,
        )
        if result.returncode != 0:
            raise Failure(f"`{commands.strip()}` failed:\n{result.stdout}{result.stderr}")

    def serve(self, command: str, ports: tuple[int, ...]) -> None:
        if self.server:
            stop(self.server, signal.SIGINT)
        server, log = self.start(command)
        self.server = server

        def is_ready() -> bool:
            if server.poll() is not None:
                raise Failure(f"`{command}` ended:\n{log.read_text()}")
            probes = (self.type(f"curl -s 127.0.0.1:{port}/readyz || true") for port in ports)
            return all(response == "ok\n" for response in probes)

        wait_until(is_ready, f"`{command}`")

    def revision(self) -> int:
        response = self.type("""curl -s 127.0.0.1:2379/v3/kv/range -d '{"key":"YQ=="}'""")
        return int(json.loads(response)["header"]["revision"])

    def start_job(self, command: str) -> None:
        """Types a background command, and waits for its first write, which a busy machine delays."""
        before = self.revision()
        log = self.new_file("log")
        self.job_logs.append(log)
        self.type(f"{{ {command} }} &> {log}")
        wait_until(lambda: self.revision() > before, f"`{command}`")

    def wait_for_jobs(self, lines: Counter[str]) -> None:
        """Waits until background commands have printed these further lines."""
        self.job_lines_shown += lines

        def are_printed() -> bool:
            printed = Counter(line for log in self.job_logs for line in stable_lines(log.read_text()))
            return self.job_lines_shown <= printed

        wait_until(are_printed, f"a background command to print {list(lines)}")


def run_query(machine: Machine, command: str, printed: str) -> str:
    """Repeats a command until it prints what the page shows, and returns its last output."""
    output = ""

    def matches() -> bool:
        nonlocal output
        output = machine.type(f"{command} || echo failed")
        return stable_lines(output) == stable_lines(printed)

    with suppress(Failure):
        wait_until(matches, f"`{command}`")
    return output


def check_output(machine: Machine, command: str, output: str, printed: str) -> None:
    """Checks that the page shows a command's output in order, and otherwise only that of jobs."""
    own, shown = stable_lines(output), stable_lines(printed)
    others = Counter(shown) - Counter(own)
    remaining = iter(shown)
    if not all(line in remaining for line in own) or (others and not machine.job_logs):
        raise Failure(f"`{command}` printed\n{output}\nbut the page shows\n{printed}")

    machine.wait_for_jobs(others)


def run_commands(machine: Machine, block: Block, action: Shell) -> None:
    output = ""
    for command, printed in read_commands(block):
        if command.endswith("&"):
            machine.start_job(command)
            output = ""
        elif printed and command.startswith(QUERIES):
            output = run_query(machine, command, printed)
        else:
            output = machine.type(command)

        if printed is not None:
            check_output(machine, command, output, printed)

    if action.prints not in output:
        raise Failure(f"expected {action.prints!r} in the output:\n{output}")


def run_until_printed(machine: Machine, command: str, text: str) -> None:
    process, log = machine.start(f"PATH=$PWD/target/debug:$PATH {command}")
    wait_until(lambda: process.poll() is not None or text in log.read_text(), f"`{command}`")
    if process.poll() not in (None, 0) or text not in log.read_text():
        raise Failure(f"expected {text!r} from `{command}`, got:\n{log.read_text()}")
    stop(process, signal.SIGINT)


def build_program(machine: Machine, block: Block, action: Program) -> str:
    """Returns the command that runs a block of code."""
    code = block.text
    if action.gap:
        comment, filling = action.gap
        code = code.replace(comment, f"{filling} {comment}")

    if block.language == "rust":
        example = "clients/rust/examples/readme.rs"
        if not (ROOT / example).read_text().endswith(f"\n\n{code}"):
            raise Failure(f"the block differs from {example}; copy it there")
        return str(machine.binaries / "examples/readme")

    if block.language == "go":
        imports = re.compile(r"(?m)^import .*\n")
        template = action.template.replace("IMPORTS", "".join(imports.findall(code)))
        source = machine.new_file("go")
        source.write_text(template.replace("BLOCK", imports.sub("", code)))
        machine.install(f"go build -o {source.stem} {source.name}")
        return f"./{source.stem}"

    interpreter = {"python": "python3", "js": "node"}[block.language]
    source = machine.new_file(block.language)
    source.write_text(action.template.replace("BLOCK", code))
    return f"{interpreter} {source.name}"


def run_program(machine: Machine, block: Block, action: Program) -> None:
    process, log = machine.start(build_program(machine, block, action))

    def is_done() -> bool:
        if action.trigger:
            machine.type(action.trigger)
        return process.poll() is not None or bool(action.trigger and action.prints in log.read_text())

    wait_until(is_done, "the program")
    if process.poll() not in (None, action.status) or action.prints not in log.read_text():
        expected = f"status {action.status} and {action.prints!r}"
        raise Failure(f"expected {expected}, got status {process.poll()} and:\n{log.read_text()}")


def etcd_client_version() -> str:
    """Returns the version of etcd's Go client that the tests of client libraries use."""
    modules = (ROOT / "server/tests/interop/libraries/go/go.mod").read_text()
    return modules.split("go.etcd.io/etcd/client/v3 ")[1].split()[0]


def run_block(machine: Machine, page: Page, block: Block) -> str:
    """Runs a block, and returns its result for the report."""
    default = Shell() if block.language in ("console", "sh") else None
    action = next((action for text, action in page.actions.items() if text in block.text), default)

    if action is None:
        raise Failure("this block is not run; add it to PAGES in .ci/steps/documents.py")
    if isinstance(action, Skip):
        return f"skipped, because {action.reason}"

    if isinstance(action, Shell):
        run_commands(machine, block, action)
    elif isinstance(action, Interrupt):
        for command, text in zip(block.text.splitlines(), action.prints, strict=True):
            run_until_printed(machine, command, text)
    elif isinstance(action, Install):
        after = action.after.replace("ETCD_CLIENT_VERSION", etcd_client_version())
        for commands in (action.before, block.text, after):
            machine.install(commands)
    elif isinstance(action, Save):
        (machine.home / action.name).write_text(block.text)
    elif isinstance(action, InstallAndRun):
        *installation, last = (command for command, _ in read_commands(block))
        machine.install("\n".join(installation))
        run_commands(machine, replace(block, text=last), Shell(action.prints))
    elif isinstance(action, Serve):
        machine.serve(block.text.removeprefix(BUILD).strip(), action.ports)
    else:
        run_program(machine, block, action)
    return "ok, without the build" if BUILD in block.text else "ok"


def check_page(binaries: Path, name: str) -> bool:
    """Runs a page up to its first failure, and prints a line for each block."""
    page = PAGES[name]
    blocks = list(read_blocks((ROOT / name).read_text()))
    place = name
    try:
        for text in page.actions:
            count = sum(text in block.text for block in blocks)
            if count != 1:
                raise Failure(f"{count} blocks contain {text!r}, not 1; update PAGES in documents.py")

        with ExitStack() as cleanup:
            machine = Machine(binaries, page, cleanup)
            if page.needs_member:
                urls = ",".join(f"http://{host}:2379" for host in ["127.0.0.1", *EXAMPLE_ADDRESSES])
                flags = f"--listen-client-urls {urls} --advertise-client-urls {urls}"
                machine.serve(f"exec target/debug/tenured {flags}", (2379,))
                machine.type("export PATH=$PWD/target/debug:$PATH")

            for block in blocks:
                place = f"{name}:{block.line}"
                sys.stdout.write(f"{place}: {run_block(machine, page, block)}\n")

            if page.test:
                assert machine.server
                place = f"{name}: {page.test}"
                machine.type(shlex.join([str(ROOT / ".ci/steps" / page.test), str(machine.server.pid)]))
                sys.stdout.write(f"{place}: ok\n")
    except Failure as failure:
        sys.stdout.write(f"{place}: FAILED: {failure}\n")
        return False
    return True


def main() -> int:
    names = sys.argv[2:] or list(PAGES)
    if len(sys.argv) < 2 or not set(names) <= set(PAGES):
        sys.exit(f"usage: documents.py BINARIES [PAGE...]; the pages are: {' '.join(PAGES)}")

    binaries = Path(sys.argv[1]).resolve()
    with ThreadPoolExecutor(len(names)) as pool:
        results = list(pool.map(lambda name: check_page(binaries, name), names))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
