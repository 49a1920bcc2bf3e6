"""The real server for the tests of applications."""

import asyncio
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from support import eventually

from tenure import Closed, Lost, Refused, Stale, Unavailable, aio
from tenure.testing import TestServer


@pytest.fixture
def binary(endpoints):
    return json.loads((Path(os.environ["TENURE_CLUSTER"]) / "plan").read_text())["program"]


@pytest.fixture
def server(binary, monkeypatch):
    monkeypatch.setenv("TENURED", binary)
    with TestServer() as server:
        yield server


def test_holder_and_leader_know_of_their_loss_when_the_call_returns(server, monkeypatch):
    monkeypatch.setenv("TENURE_CACERT", "/meant/for/another/cluster")
    db = server.client()

    held = db.lock("a", delay=600).acquire()
    server.break_lock("a")
    with pytest.raises(Lost, match="broken by a test"):
        held.check()
    with pytest.raises((Lost, Stale)):
        held.kv.put("a", "")
    with server.client().lock("a", wait=0):
        pass

    term = db.election("e").lead().stand()
    server.depose("e")
    with pytest.raises(Lost, match="deposed by a test"):
        term.check()
    server.client().election("e").lead(wait=30).stand().resign()

    for end, name, text in [(server.break_lock, "a", "not held"), (server.depose, "e", "there is none")]:
        with pytest.raises(Refused, match=text):
            end(name)


def test_break_works_on_the_event_loop_of_its_holder(server):
    async def work():
        async with aio.Client(server.endpoint) as db, db.lock("a") as held:
            server.break_lock("a")
            held.check()

    with pytest.raises(Lost, match="broken by a test"):
        asyncio.run(work())


def test_break_waits_for_a_holder_in_another_process(server):
    program = """
import contextlib, sys, tenure
db = tenure.Client(sys.argv[1])
with contextlib.suppress(tenure.Lost), db.lock("a") as held:
    db.kv.put("state", "working")
    held.lost.wait()
    db.kv.put("state", "stopped")
"""
    kv = server.client().kv
    with subprocess.Popen([sys.executable, "-c", program, server.endpoint]) as holder:
        eventually(lambda: kv.get("state"))
        server.break_lock("a")
        assert kv.get("state").value == b"stopped"
    assert holder.returncode == 0


def test_outage_ends_grants_and_keeps_the_data(server):
    db = server.client(ttl=2)
    db.kv.put("a", "kept")
    held = db.lock("a").acquire()

    server.stop()
    eventually(lambda: not held.remaining)
    server.start()
    assert db.kv.get("a").value == b"kept"

    server.close()
    with pytest.raises(Closed):
        server.start()


def test_failed_start_names_its_cause(binary, monkeypatch):
    with pytest.raises(Unavailable, match="no-such-flag"):
        TestServer(binary=binary, flags=["--no-such-flag"])

    monkeypatch.delenv("TENURED", raising=False)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(Unavailable, match="install the package tenure-server"):
        TestServer()
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    with pytest.raises(Unavailable, match="run the tests in a Linux container"):
        TestServer()


def test_killed_test_leaves_neither_server_nor_data(binary, tmp_path):
    program = (
        "import os, tenure.testing as t; print(t.TestServer().endpoint, flush=True); os.kill(os.getpid(), 9)"
    )
    environment = {**os.environ, "TENURED": binary, "TMPDIR": str(tmp_path), "ETCD_DATA_DIR": "/ignored"}
    output = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    host, port = output.stdout.split(":")

    def is_refused():
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) != 0

    eventually(lambda: not any(tmp_path.iterdir()) and is_refused())
