"""Outages during the wait for a grant."""

import pytest
from support import PATIENCE, background, eventually

from tenure import Client, OutcomeUnknown, Unavailable
from tenure.testing import FakeServer


def test_a_wait_limit_covers_opening_the_session(proxy, name):
    proxy.hold_requests = "/"
    with Client(proxy.endpoint, timeout=1) as db:
        waiting = background(db.lock(name, wait=10 * PATIENCE).acquire)
        # Each opening has a key of its own.
        eventually(lambda: waiting.done() or len(set(proxy.held)) > 1)
        proxy.hold_requests = ()
        assert waiting.result(PATIENCE).token


@pytest.mark.parametrize("wait", [None, 0, 0.5])
def test_an_outage_beyond_the_wait_limit_is_reported(proxy, name, wait):
    proxy.hold_requests = "/"
    with Client(proxy.endpoint, timeout=0.2) as db:
        error = background(db.lock(name, wait=wait).acquire).exception(PATIENCE)
    assert isinstance(error, (Unavailable, OutcomeUnknown))


def test_a_waiter_with_a_limit_outlasts_its_session():
    with FakeServer() as server, Client(server.endpoint) as db, Client(server.endpoint) as other:
        other.lock("job").acquire()
        waiting = background(db.lock("job", wait=600).acquire)
        eventually(lambda: other.lock("job").inspect().waiters)
        server.advance(60)
        waiting.result(PATIENCE).check()
