"""A `tenured` process with a temporary data directory. Neither outlives the process of the tests."""

import os
import platform
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

from ..errors import Closed, Unavailable

POLL = 0.01
_START_TIMEOUT = 60.0
#: Reads the server's current process ID, and cleans up when its input ends, even after a SIGKILL.
_JANITOR = 'while read -r line; do pid=$line; done; [ -z "$pid" ] || kill -9 "$pid"; rm -rf "$0"'


def find_binary() -> str:
    """Return the server in `TENURED`, or else that of the package tenure-server, or else that on the PATH."""
    found = os.environ.get("TENURED") or _packaged_binary() or shutil.which("tenured")
    if found:
        return found

    if platform.system() == "Linux" and platform.machine() in ("x86_64", "aarch64"):
        raise Unavailable("cannot find tenured; install the package tenure-server, or set TENURED")
    raise Unavailable(
        f"tenure-server has no binary for {platform.system()} on {platform.machine()}; run the tests in a"
        " Linux container, or build tenured with Cargo and set TENURED"
    )


def _packaged_binary() -> str | None:
    # The environment's scripts are not on the PATH unless it was activated.
    try:
        files = metadata.files("tenure-server") or []
    except metadata.PackageNotFoundError:
        return None
    paths = (str(file.locate()) for file in files if file.name == "tenured")
    return next(filter(os.path.isfile, paths), None)


class ServerProcess:
    def __init__(self, binary: str, flags: Sequence[str]) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port: int = listener.getsockname()[1]
        self._folder = Path(tempfile.mkdtemp(prefix="tenure-test-"))
        self._command = [
            binary,
            f"--data-dir={self._folder / 'data'}",
            f"--listen-client-urls=http://127.0.0.1:{self.port}",
            f"--advertise-client-urls=http://127.0.0.1:{self.port}",
            "--listen-peer-urls=http://127.0.0.1:0",
            *flags,
        ]
        self._server: subprocess.Popen[bytes] | None = None

        # The developer's TENURE_ and ETCD_ variables would configure the server.
        self._environment = {"PATH": os.environ.get("PATH", os.defpath)}
        self._janitor = subprocess.Popen(
            ["/bin/sh", "-c", _JANITOR, str(self._folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=self._environment,
            start_new_session=True,
            bufsize=0,
        )

    def start(self) -> None:
        """Start the server unless it runs, and wait until it serves."""
        if self._janitor.returncode is not None:
            raise Closed("the test server was closed")
        if self._server is not None and self._server.poll() is None:
            return

        log = self._folder / "log"
        try:
            with log.open("wb") as output:
                server = subprocess.Popen(
                    self._command,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    env=self._environment,
                )
        except OSError as error:
            raise Unavailable(f"cannot start {self._command[0]}: {error.strerror}") from None
        self._server = server
        self._tell_janitor(str(server.pid))

        deadline = time.monotonic() + _START_TIMEOUT
        while b"ready to serve" not in log.read_bytes():
            if server.poll() is not None or time.monotonic() > deadline:
                self.kill()
                text = log.read_text(errors="replace")
                raise Unavailable(f"{self._command[0]} did not log 'ready to serve':\n{text}")
            time.sleep(POLL)

    def kill(self) -> None:
        if self._server is not None:
            self._server.kill()
            self._server.wait()
            self._server = None
            self._tell_janitor("")

    def remove(self) -> None:
        """Kill the server and delete its data."""
        self.kill()
        shutil.rmtree(self._folder, ignore_errors=True)

        # A forked child may keep the janitor's input open.
        self._janitor.kill()
        with self._janitor:
            pass

    def _tell_janitor(self, pid: str) -> None:
        if self._janitor.stdin is not None:
            self._janitor.stdin.write(f"{pid}\n".encode())
