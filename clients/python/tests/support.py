"""Servers, faults and waits for the tests."""

import asyncio
import contextlib
import gc
import json
import os
import shutil
import subprocess
import sys
import textwrap
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from tenure._loop import call, run

sys.path.append(str(Path(__file__).resolve().parents[2] / "conformance"))
from launcher import Members

PATIENCE = 30


def shared(name: str) -> Any:
    """Return the content of a file in clients/conformance."""
    return json.loads((Path(__file__).parents[2] / "conformance" / name).read_bytes())


def require(condition, what):
    """Skip the test if a prerequisite is missing. In CI, fail it."""
    if not condition:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {what}")


def eventually(condition):
    give_up = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < give_up, "the condition never held"
        time.sleep(0.02)
    return result


@contextlib.contextmanager
def count_steps() -> Iterator[list[str]]:
    """Provide a list that collects the calls, lines and returns that this thread runs in the library."""
    steps = []

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        if frame.f_globals["__name__"].startswith("tenure"):
            steps.append(event)
        return trace

    previous = sys.gettrace()
    # The collector would run the finalizers of other tests.
    gc.disable()
    sys.settrace(trace)
    try:
        yield steps
    finally:
        sys.settrace(previous)
        gc.enable()


def background(function, *args):
    future = Future()

    def work():
        try:
            future.set_result(function(*args))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return future


def post(path, endpoint=None, /, **request):
    endpoint = endpoint or os.environ["TENURE_ENDPOINTS"].split(",")[0]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{endpoint}{path}", json.dumps(request).encode(), PATIENCE) as response:
        return json.load(response)


def is_free(db, name):
    info = db.lock(name).inspect()
    return not (info.holders or info.revoked or info.waiters)


def run_program(source, *args):
    """Run Python code in a new interpreter, which must succeed without any message."""
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", textwrap.dedent(source), *args]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


class Member:
    """A cluster of one member."""

    def __init__(self, program, home):
        self.program = program
        self.members = Members(program, home, 1)
        self.data = home / "m0"
        self.peer = f"http://127.0.0.1:{self.members.peer_ports[0]}"
        self.endpoint = self.members.endpoints

    def start(self, *flags, scheme="http"):
        url = f"{scheme}://{self.endpoint}"
        self.members.start(0, *flags, listen_client_urls=url, advertise_client_urls=url)
        self.members.wait_until_listening(self.members.ports[0])

    def kill(self):
        self.members.close()

    def start_empty(self):
        """Start with a copy of the first data, and so with the same ID. A fixed skip makes tokens repeat."""
        first = self.data.with_name("first")
        if not first.exists():
            self.start("--revision-skip=1000")
            self.members.wait()
            self.kill()
            shutil.copytree(self.data, first)

        self.kill()
        shutil.rmtree(self.data)
        shutil.copytree(first, self.data)
        self.start("--revision-skip=1000")
        self.members.wait()


class Proxy:
    """A TCP proxy that holds back requests or responses, by the path of the request."""

    def __init__(self, target):
        self.target = target.split(":")
        self.hold_requests = ()
        self.hold_responses = ()
        #: Everything that was held back, and everything that each side sent.
        self.held = []
        self.requests = []
        self.responses = b""
        self.connections = set()
        self._server = run(asyncio.start_server(self._accept, "127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def cut(self):
        call(lambda: [task.cancel() for task in self.connections])

    def close(self):
        call(self._server.close)
        self.cut()

    def _accept(self, reader, writer):
        task = asyncio.ensure_future(self._serve(reader, writer))
        self.connections.add(task)
        task.add_done_callback(self.connections.discard)

    async def _serve(self, reader, writer):
        path = ""

        async def pump(source, sink, is_request):
            nonlocal path

            def is_held():
                return path.startswith(self.hold_requests if is_request else self.hold_responses)

            with contextlib.closing(sink), contextlib.suppress(OSError):
                while data := await source.read(1 << 16):
                    if data.startswith(b"POST "):
                        path = data.split()[1].decode()
                        self.requests.append(data)
                    if is_held():
                        self.held.append(data)
                    while is_held():  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
                    sink.write(data)
                    if not is_request:
                        self.responses += data

        with contextlib.closing(writer):
            server_reader, server_writer = await asyncio.open_connection(*self.target)
            await asyncio.gather(pump(reader, server_writer, True), pump(server_reader, writer, False))
