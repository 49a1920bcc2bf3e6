"""The servers under test. clients/conformance/cluster.py starts the shared ones."""

import contextlib
import json
import os
import secrets
import socket
from pathlib import Path

import pytest
from support import PATIENCE, Member, Proxy, require

from tenure import Client


@pytest.fixture
def endpoints():
    require("TENURE_CLUSTER" in os.environ, "a cluster; clients/conformance/README.md says how to start one")
    return os.environ["TENURE_ENDPOINTS"]


@pytest.fixture
def db(endpoints):
    with Client(endpoints) as db:
        yield db


@pytest.fixture
def other(endpoints):
    with Client(endpoints) as other:
        yield other


@pytest.fixture
def name():
    return f"python/{secrets.token_hex(4)}"


@pytest.fixture
def patient_callers(monkeypatch):
    """Keep a first attempt with its caller even on a slow machine. The client needs a long `timeout`."""
    monkeypatch.setattr("tenure._connection.first_attempt._WAIT", PATIENCE)


@pytest.fixture
def dns(monkeypatch):
    """The addresses of `cluster.test` and the names below it, which a test may change."""
    ips = []

    def getaddrinfo(host, *_arguments, **_options):
        if not host.rstrip(".").endswith("cluster.test") or not ips:
            raise socket.gaierror("unknown name")
        return [(0, 0, 0, "", (ip, 0)) for ip in ips]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return ips


@pytest.fixture
def proxy(endpoints):
    with contextlib.closing(Proxy(endpoints.split(",")[0])) as proxy:
        yield proxy


@pytest.fixture
def member(endpoints, tmp_path):
    """A server for one test, not yet started."""
    plan = json.loads((Path(os.environ["TENURE_CLUSTER"]) / "plan").read_text())
    member = Member(plan["program"], tmp_path)
    yield member
    member.kill()
