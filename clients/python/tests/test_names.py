"""Host names with several or changing addresses."""

import asyncio
import contextlib
import socket

import pytest
from support import PATIENCE, Proxy, background, eventually, run_program

from tenure import Client
from tenure._connection.host import Host
from tenure._connection.options import Address
from tenure.testing import FakeServer


@pytest.fixture
def port():
    """The port of a server on 127.0.0.1."""
    with FakeServer() as server:
        yield int(server.endpoint.split(":")[1])


@contextlib.contextmanager
def frozen(ip, port):
    """Accept connections, and never respond."""
    with socket.create_server((ip, port)) as listener:
        listener.settimeout(PATIENCE)
        yield listener


def test_a_call_moves_to_the_next_address_of_a_name(dns, port):
    dns[:] = ["127.0.0.2", "127.0.0.1"]
    with frozen("127.0.0.2", port) as listener, Client(f"cluster.test:{port}", timeout=PATIENCE) as db:
        assert db.kv.get("k") is None

        with listener.accept()[0] as connection:
            assert b"Host: cluster.test\r\n" in connection.recv(1000)


def test_addresses_keep_their_order_when_dns_rotates_them(dns, monkeypatch):
    monkeypatch.setattr("tenure._connection.host._REFRESH_TIMEOUT", PATIENCE)

    async def main():
        host = Host(Address.parse("cluster.test"), asyncio.create_task)
        for found, expected in (("112", "12"), ("21", "12"), ("32", "23"), ("", "23")):
            dns[:] = [f"127.0.0.{last}" for last in found]
            await host.route(0, 4 * PATIENCE)
            assert "".join(ip[-1] for ip in host.ips) == expected

    asyncio.run(main())


def test_a_name_is_resolved_again_and_outlasts_a_failed_lookup(dns, port):
    dns[:] = ["127.0.0.2"]
    with Client(f"cluster.test:{port}", timeout=PATIENCE) as db:
        writing = background(db.kv.put, "k", "1")
        eventually(lambda: db.state == "suspended")
        dns[:] = ["127.0.0.1"]
        writing.result(PATIENCE)

        # The watch needs a new connection.
        dns.clear()
        changes = db.kv.watch("k", revision=db.kv.put("k", "2") - 1)
        assert background(next, changes).result(PATIENCE).pair.text == "2"


def test_an_unserved_ip_version_is_no_outage(dns, port):
    dns[:] = ["::1", "127.0.0.1"]
    states = []
    with Client(f"cluster.test:{port}", timeout=PATIENCE) as db:
        db.on_state(states.append)
        db.kv.get("k")
        assert eventually(lambda: states) == ["connected"]


def test_a_holder_reaches_an_unused_name_without_dns(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    records = {"m2.test": [(0, 0, 0, "", ("127.0.0.1", 0))]}
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *_, **_options: records.pop(host, []))
    first = Proxy(f"127.0.0.1:{port}")
    with Client(f"{first.endpoint},m2.test:{port}", timeout=PATIENCE) as db, db.lock("job") as held:
        with contextlib.closing(first):
            eventually(lambda: not records)
        assert db.lock("job").check_token(held.token)


def test_a_hanging_lookup_of_an_unused_name_delays_no_call_and_no_exit(port: int) -> None:
    source = """
        import atexit, socket, sys, threading, tenure
        socket.getaddrinfo = lambda *_, **_options: threading.Event().wait()

        def hold():
            tenure.Client(sys.argv[1], timeout=30).lock("job").acquire().release()

        hold()
        atexit.register(hold)
    """
    run_program(source, f"127.0.0.1:{port},m2.test:{port}")
