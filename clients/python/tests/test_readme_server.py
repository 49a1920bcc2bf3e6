"""The README's web server starts during an outage, but not with wrong settings."""

import contextlib
import importlib.util
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import PATIENCE, Member, eventually, require

from tenure import Client

TESTS = Path(__file__).parent
BLOCKS = re.findall(r"```python\n(.*?)```", (TESTS.parent / "README.md").read_text(), re.DOTALL)
[SERVER] = [block for block in BLOCKS if "uvicorn" in block]
APPLICATION = """
import asyncio, socket, uvicorn, tenure.aio

with socket.create_server(("127.0.0.1", 0)) as free:
    SERVICE, (HOST, PORT) = "web", free.getsockname()

async def app(scope, receive, send):
    raise NotImplementedError
"""


@contextlib.contextmanager
def serving(endpoint: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    require(importlib.util.find_spec("uvicorn"), "uvicorn")
    command = [sys.executable, "-c", APPLICATION + SERVER.replace("Client()", "Client(timeout=1)")]
    environment = {**os.environ, "TENURE_ENDPOINTS": endpoint}

    with log.open("w") as out, subprocess.Popen(command, env=environment, stdout=out, stderr=out) as server:
        try:
            yield server
        finally:
            server.kill()


@pytest.mark.parametrize("outage_ends", [False, True])
def test_uvicorn_starts_during_an_outage(member: Member, tmp_path: Path, outage_ends: bool) -> None:
    log = tmp_path / "server.log"
    with serving(member.endpoint, log) as server, Client(member.endpoint) as db:
        eventually(lambda: "cannot register instance" in log.read_text() or server.poll() is not None)
        assert server.poll() is None, log.read_text()
        if outage_ends:
            member.start()
            eventually(db.resolve("web").pick)

        server.terminate()
        assert server.wait(PATIENCE) in (0, -signal.SIGTERM), log.read_text()
        if outage_ends:
            assert not db.resolve("web").all


def test_uvicorn_ends_at_wrong_tls_settings(member: Member, tmp_path: Path) -> None:
    log = tmp_path / "server.log"
    member.start()
    with serving(f"https://{member.endpoint}", log) as server:
        assert server.wait(PATIENCE) == 1

    assert "Untrusted" in log.read_text()


def test_the_rolling_restarts_run_the_server_of_the_readme() -> None:
    assert (TESTS / "rolling/orders.py").read_text().endswith(SERVER)
