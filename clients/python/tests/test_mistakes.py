"""Habits from other libraries, and outages at awkward moments, either work or fail loudly."""

import asyncio
import contextvars
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from support import PATIENCE, background, eventually, is_free, shared

from tenure import Client, Closed, OutcomeUnknown, Refused, aio


def test_lead_and_register_warn_if_their_result_is_unused(db, name):
    with pytest.warns(RuntimeWarning, match=f"`lead` in election {name} has had no effect"):
        db.election(name).lead("me")
    with pytest.warns(RuntimeWarning, match=f"`register` of service {name} has had no effect"):
        db.register(name, port=1)


def test_lost_is_true_only_after_the_end(db, endpoints, name):
    with db.lock(name) as held:
        assert not held.lost
    assert held.lost

    async def hold():
        async with aio.Client(endpoints) as client:
            async with client.lock(name) as held:
                assert not held.lost
            assert held.lost and await held.lost() == "it was released"

    asyncio.run(hold())


def test_close_leaves_a_handle_to_expire_and_ends_the_waiters(endpoints, other, name, caplog):
    db = Client(endpoints, ttl=300)
    held = db.lock(name).acquire()
    waiter = background(db.lock(name).acquire)
    eventually(lambda: other.lock(name).inspect().waiters)

    db.close()
    assert held.lost and isinstance(waiter.exception(PATIENCE), Closed)
    assert f"before the release of lock {name}" in caplog.text
    state = other.lock(name).inspect()
    assert len(state.holders) == 1 and not state.waiters

    held.release()
    assert is_free(other, name)


def test_a_handle_is_not_renewed_after_close(endpoints, other, name):
    with Client(endpoints, ttl=2) as db:
        held = db.lock(name).acquire()
    with other.lock(name, wait=PATIENCE) as successor:
        assert successor.token > held.token


def test_register_outlasts_an_outage_and_an_earlier_process(member, caplog):
    member.start()
    with Client(member.endpoint) as earlier, Client(member.endpoint, timeout=0.5) as db:
        first = earlier.register("web", id="a", port=1, ttl=300).register()
        member.kill()
        with db.register("web", id="a", port=2):
            assert caplog.text.count("cannot register instance a of web") == 1
            member.start()
            eventually(lambda: "registered by another running process" in caplog.text)
            first.deregister()
            eventually(lambda: [one.port for one in earlier.resolve("web").all] == [2])


def test_renewals_do_not_inherit_the_context_of_the_first_request(endpoints, name):
    trace = contextvars.ContextVar("trace", default="none")

    async def request():
        async with aio.Client(endpoints) as db:
            seen = asyncio.Queue()
            db.on_state(lambda _: seen.put_nowait(trace.get()))
            trace.set("first request")
            async with db.lock(name):
                return await seen.get()

    assert asyncio.run(request()) == "none"


@pytest.mark.parametrize("sample", shared("retries.json")["proxy_pages_after_contact"])
def test_a_page_is_an_outage_once_the_cluster_has_been_reached(sample):
    statuses = [200, sample["status"]]

    class Proxy(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            status = statuses.pop(0)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(b'{"header": {"cluster_id": 7, "revision": 2}}' if status == 200 else b"a page")

    with ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        with Client(f"127.0.0.1:{proxy.server_port}") as db:
            db.kv.put("k", "v")
            with pytest.raises(Refused if sample["retry"] == "never" else OutcomeUnknown, match="a page"):
                db.kv.put("k", "v")
        proxy.shutdown()
