"""Outages during the wait for a grant."""

import asyncio

import pytest
from support import PATIENCE, Member, Proxy, background, eventually, post

from tenure import Busy, Client, OutcomeUnknown, Refused, Unavailable, aio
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


def test_a_wait_limit_ends_an_outage_before_the_timeout(
    proxy: Proxy, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._holder.acquisition._OVERRUN", 0.2)
    with Client(proxy.endpoint, timeout=10 * PATIENCE) as db:
        calls = [
            db.lock(name, wait=0.1).acquire,
            db.election(name).lead(wait=0.1).stand,
            lambda: db.election(name).run(print, wait=0.1),
        ]
        for held_back in ("/v1/sessions/open", ("/v1/locks/acquire", "/v1/elections/stand")):
            proxy.hold_requests = held_back
            for waiting in [background(call) for call in calls]:
                assert isinstance(waiting.exception(PATIENCE), (Unavailable, OutcomeUnknown))

            proxy.hold_requests = ()
            db.lock(f"{name}/other").acquire().release()


def test_holders_and_waiters_with_a_limit_outlast_a_full_quota(
    member: Member, caplog: pytest.LogCaptureFixture
) -> None:
    member.start("--quota-backend-bytes=200000", "--compact-when-full=false")
    with Client(member.endpoint) as db, Client(member.endpoint) as late:
        with db.lock("held"):
            queued = background(db.lock("held").acquire)
            eventually(lambda: db.lock("held").inspect().waiters)
            # The alarm would clear itself after a refused value of more than a tenth of the quota.
            with pytest.raises(Refused, match="space exceeded"):
                for _ in range(30):
                    revision = db.kv.put("ballast", "x" * 10000)
        queued.result(PATIENCE).check()

        for lock in (db.lock("job"), late.lock("job"), db.lock("job", wait=0.1)):
            assert background(lock.acquire).exception(PATIENCE).reason == "QUOTA"

        caplog.clear()
        requests = [db.lock("a", wait=600).acquire, late.election("e").lead(wait=600).stand]
        waiters = [background(request) for request in requests]
        eventually(lambda: len(caplog.records) > 4 or waiters[0].done())
        post("/v3/kv/compaction", member.endpoint, revision=revision)
        for waiter in waiters:
            waiter.result(PATIENCE).check()


@pytest.mark.parametrize("timeout", [0.05, 10 * PATIENCE])
def test_a_wait_limit_covers_the_record_of_a_job(
    proxy: Proxy, name: str, timeout: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._holder.acquisition._OVERRUN", 0.2)
    monkeypatch.setattr("tenure._recipes.once._WAIT_MIN", 0.2)
    proxy.hold_requests = "/"
    with Client(proxy.endpoint, timeout=timeout) as db:
        error = background(lambda: db.lock(name, wait=0).once(print, per=3600)).exception(PATIENCE)
    assert isinstance(error, (Unavailable, OutcomeUnknown))


def test_hundreds_of_waiters_take_turns_at_the_queue(endpoints, other, name):
    def queued():
        return int(post("/v1/locks/inspect", name=name)["lock"].get("waiter_count", 0))

    async def main():
        async with aio.Client(endpoints) as db:

            async def take():
                async with db.lock(name) as held:
                    return held.token

            holder = other.lock(name).acquire()
            tasks = asyncio.gather(*(take() for _ in range(600)))
            await asyncio.to_thread(eventually, lambda: queued() >= 32)
            with pytest.raises(Busy):
                await db.lock(name, wait=1).acquire()
            assert queued() < 300

            holder.release()
            assert len(set(await tasks)) == 600

    asyncio.run(main())
