"""Tests that gunicorn and Celery finish their work at a reload, a stop and a transfer.

Their command lines come from docs/guides/running-commands.md. All binaries must be in PATH.
"""

import contextlib
import http.client
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "conformance"))
from celery import Celery
from launcher import Members, free_ports

HERE = Path(__file__).resolve().parent
GUIDE = HERE.parents[3] / "docs/guides/running-commands.md"
TIMEOUT_S = 60


def from_guide(start: str) -> str:
    """Return the guide's only command that begins with `start`."""
    [command] = [
        line for line in GUIDE.read_text().replace("\\\n", "").splitlines() if line.startswith(start)
    ]
    return command


def expect(event: str, has_happened: Callable[[], bool]) -> None:
    for _ in range(TIMEOUT_S * 20):
        if has_happened():
            return
        time.sleep(0.05)
    raise TimeoutError(f"expected {event}")


def read_log(name: str) -> str:
    return Path(f"{name}.log").read_text()


def expect_log(name: str, text: str) -> None:
    expect(f"{text!r} from {name}", lambda: text in read_log(name))


@contextlib.contextmanager
def running(name: str, command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command for the duration of the block, and print its output if the block fails."""
    with Path(f"{name}.log").open("a") as log:
        process = subprocess.Popen(shlex.split(command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield process
    except Exception:
        print(f"== {name}\n{read_log(name)}")
        raise
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def in_progress(name: str) -> Iterator[None]:
    """Run the block in the middle of a piece of work, and check that the work then finishes."""
    expect(f"the start of {name}", Path(f"{name}.started").exists)
    yield
    Path(f"{name}.may-finish").touch()
    expect(f"the end of {name}", Path(f"{name}.finished").exists)
    print(f"ok: {name}", flush=True)


def check_gunicorn(port: int) -> None:
    command = from_guide("tenure register web").replace("8000", str(port)).replace("0.0.0.0", "127.0.0.1")
    with running("gunicorn", command) as server:
        expect_log("gunicorn", "Listening at")

        for name, number, reaction in [
            ("gunicorn-reload", signal.SIGHUP, "Handling signal: hup"),
            ("gunicorn-stop", signal.SIGTERM, "Handling signal: term"),
        ]:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
            connection.request("GET", f"/{name}")
            with in_progress(name):
                server.send_signal(number)
                expect_log("gunicorn", reaction)
            assert connection.getresponse().read() == b"done"
            connection.close()

        assert server.wait(TIMEOUT_S) == 0


def check_celery(port: int) -> None:
    os.environ["CELERY_BROKER_URL"] = f"redis://127.0.0.1:{port}"
    client = Celery()
    command = from_guide("tenure elect worker")

    with contextlib.ExitStack() as stack:
        stack.enter_context(running("redis", f"redis-server --bind 127.0.0.1 --port {port} --save ''"))
        expect_log("redis", "Ready to accept connections")
        first = stack.enter_context(running("first", command.replace(" -- ", " --id first -- ")))
        expect_log("first", "leading worker")
        second = stack.enter_context(running("second", command.replace(" -- ", " --id second -- ")))
        expect(
            "a second candidate", lambda: b"second" in subprocess.check_output(["tenure", "show", "worker"])
        )

        client.send_task("work", ["celery-reload"])
        with in_progress("celery-reload"):
            first.send_signal(signal.SIGHUP)
            expect_log("first", "Restarting celery worker")
        expect("the restarted worker's banner", lambda: read_log("first").count("[queues]") == 2)

        client.send_task("work", ["celery-transfer"])
        with in_progress("celery-transfer"):
            transfer = stack.enter_context(running("transfer", "tenure transfer worker --to second"))
            expect_log("first", "Warm shutdown")
            assert "leading worker" not in read_log("second")
        assert (first.wait(TIMEOUT_S), transfer.wait(TIMEOUT_S)) == (0, 0)

        client.send_task("work", ["celery-stop"])
        with in_progress("celery-stop"):
            second.terminate()
            expect_log("second", "Warm shutdown")
        assert second.wait(TIMEOUT_S) == 0


def main() -> None:
    # Under nohup, `tenure` would inherit that SIGHUP is ignored.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    web_port, broker_port = free_ports(2)

    with (
        tempfile.TemporaryDirectory() as home,
        contextlib.closing(Members("tenured", Path(home), 1)) as members,
    ):
        members.start(0)
        members.wait()
        os.chdir(home)
        os.environ.update(
            HOME=home,
            TENURE_ENDPOINTS=members.endpoints,
            PYTHONPATH=str(HERE),
            PYTHONUNBUFFERED="1",
            PYTHONDONTWRITEBYTECODE="1",
        )

        check_gunicorn(web_port)
        check_celery(broker_port)


if __name__ == "__main__":
    main()
