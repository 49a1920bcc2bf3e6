"""The holder protocol: revocations, late messages and lost releases."""

import asyncio
import json
import queue
import urllib.error

import pytest
from support import PATIENCE, Proxy, background, eventually, is_free, post

from tenure import (
    Busy,
    Client,
    Lost,
    Stale,
    aio,
)


def test_a_renewal_reports_a_revocation_and_the_successor_waits_for_the_block(proxy, other, name):
    proxy.hold_requests = "/v1/sessions/follow"
    with Client(proxy.endpoint, ttl=6) as db:
        with pytest.raises(Lost, match="maintenance"), db.lock(name) as held:
            post("/v1/locks/break", name=name, token=held.token, reason="maintenance")
            assert held.lost.wait(PATIENCE)
            with pytest.raises(Busy):
                other.lock(name, wait=0.2).acquire()
        assert is_free(other, name)


def test_a_leader_that_was_deposed_while_disconnected_stops(proxy, other, name):
    with Client(proxy.endpoint) as db:
        with pytest.raises(Lost), db.election(name).lead() as term:
            proxy.hold_requests = "/"
            proxy.cut()
            post("/v1/elections/depose", name=name, token=term.token)
            proxy.hold_requests = ()
            assert term.lost.wait(PATIENCE)
        assert other.election(name).leader() is None


def test_no_code_starts_on_a_grant_that_was_revoked_in_transit(proxy, other, name):
    proxy.hold_responses = "/v1/locks/acquire"
    with Client(proxy.endpoint) as db:
        acquiring = background(db.lock(name).acquire)
        (first,) = eventually(lambda: other.lock(name).inspect().holders)
        post("/v1/locks/break", name=name, token=first.token)
        eventually(lambda: b"REVOKED" in proxy.responses)
        proxy.hold_responses = ()
        assert acquiring.result(PATIENCE).token > first.token


def test_a_late_copy_of_a_cancelled_acquire_is_refused(proxy, name):
    async def main():
        async with aio.Client(proxy.endpoint) as db:
            task = asyncio.ensure_future(db.lock(name).acquire())
            await asyncio.to_thread(eventually, lambda: proxy.held)
            task.cancel()
            await asyncio.to_thread(eventually, lambda: len(proxy.held) > 1)

            with pytest.raises(urllib.error.HTTPError) as refusal:
                post("/v1/locks/acquire", **json.loads(proxy.held[0].split(b"\r\n\r\n")[1]))
            assert b"ACQUISITION_ENDED" in refusal.value.read()

    proxy.hold_requests = "/v1/locks/acquire"
    proxy.hold_responses = "/v1/sessions/end-acquisitions"
    asyncio.run(main())


def test_cancellation_at_any_step_is_raised_and_leaves_nothing_held(other, name):
    async def work(holding):
        async with holding:
            pass
        await asyncio.sleep(PATIENCE)

    async def main():
        async with aio.Client() as db:
            for step in range(60):
                holding = db.lock([name, f"{name}/2"]) if step % 2 else db.election(name).lead(id=str(step))
                task = asyncio.ensure_future(work(holding))
                for _ in range(step % 30):
                    await asyncio.sleep(0.001 * (step // 30))
                task.cancel()
                await asyncio.wait([task])
                assert task.cancelled()
            await asyncio.to_thread(
                eventually, lambda: is_free(other, name) and not other.election(name).leader()
            )

    asyncio.run(main())


def test_a_failed_release_is_retried_and_does_not_fail_the_job(proxy, other, name):
    with Client(proxy.endpoint, ttl=300, timeout=2) as db:
        with db.lock(name):
            proxy.hold_requests = ("/v1/locks", "/v1/sessions/end")
        assert not is_free(other, name)

        proxy.cut()
        proxy.hold_requests = "/v1/locks/release"
        eventually(lambda: is_free(other, name))


def test_the_rest_of_a_partly_lost_grant_is_freed_without_a_release(db, name):
    held = db.lock([name, f"{name}/2"], ttl=3).acquire()
    post("/v1/locks/break", name=name, token=held.token)
    eventually(lambda: is_free(db, f"{name}/2"))
    assert held.lost.is_set()


def test_an_earlier_request_to_release_reaches_a_new_callback(proxy, name):
    reasons = queue.Queue()
    with Client(proxy.endpoint) as db, db.lock(name) as held:
        post("/v1/locks/request-release", name=name, token=held.token, reason="please")
        eventually(lambda: b"please" in proxy.responses)
        held.on_release_requested(reasons.put)
        assert reasons.get(timeout=PATIENCE) == "please"


def test_a_waiter_takes_its_lock_from_the_report(proxy: Proxy, other: Client, name: str) -> None:
    with Client(proxy.endpoint, ttl=600) as db:
        with other.lock(name):
            waiting = background(db.lock(name).acquire)
            eventually(lambda: b"QUEUED" in proxy.responses and b"report" in proxy.responses)
            proxy.hold_requests = "/v1/locks/acquire"

        held = waiting.result(PATIENCE)
        assert held.tokens == {name: other.lock(name).inspect().holders[0].token}
        held.kv.put(name, "held")
        held.release()
        with pytest.raises(Stale):
            held.kv.put(name, "late")


def test_a_successor_takes_its_term_from_the_report(proxy: Proxy, other: Client, name: str) -> None:
    with Client(proxy.endpoint, ttl=600) as db:
        with other.election(name).lead() as first:
            standing = background(db.election(name).lead().stand)
            eventually(lambda: b"QUEUED" in proxy.responses and b"report" in proxy.responses)
            proxy.hold_requests = "/v1/elections/stand"

        term = standing.result(PATIENCE)
        assert term.epoch == first.epoch + 1
        other.kv.guarded(term.guard).put(name, "led")
        term.resign()
        with pytest.raises(Stale):
            term.kv.put(name, "late")


def test_candidates_with_one_id_lead_in_turn(db, name):
    election = db.election(name)
    with election.lead(id="host") as first:
        second = background(election.lead(id="host").stand)
        with pytest.raises(Busy):
            background(election.lead(id="host", wait=0.2).stand).result(PATIENCE)
        assert not second.done()
    assert second.result(PATIENCE).token > first.token


def test_connections_do_not_grow_with_locks_waiters_or_terms(proxy, other, name):
    async def main():
        async with aio.Client(proxy.endpoint, ttl=60) as db:
            names = [f"{name}/{number}" for number in range(30)]
            requests = [db.lock(one).acquire for one in names] + [
                db.election(one).lead().stand for one in names
            ]
            grants = await asyncio.gather(*(request() for request in requests))
            waiters = asyncio.gather(*(request() for request in requests))
            await asyncio.to_thread(
                eventually, lambda: all(other.lock(one).inspect().waiters for one in names)
            )
            await asyncio.to_thread(eventually, lambda: len(proxy.connections) <= 3)

            for grant in grants:
                await (grant.resign() if isinstance(grant, aio.Term) else grant.release())
            await asyncio.wait_for(waiters, PATIENCE)

    asyncio.run(main())


def test_hold_at_most_frees_only_its_own_lock(other, name):
    with (
        Client(ttl=300) as db,
        db.lock(f"{name}/2"),
        pytest.raises(Lost),
        db.lock(name, hold_at_most=0.5) as held,
    ):
        assert held.remaining <= 0.5
        eventually(lambda: is_free(other, name))


def test_a_fractional_delay_is_rounded_up(proxy, name):
    proxy.hold_requests = "/v1/locks/acquire"
    with Client(proxy.endpoint) as db:
        background(db.lock(name, delay=0.5).acquire)
        assert b'"delay_s":1,' in eventually(lambda: proxy.held)[0]


def test_a_holder_that_missed_its_deadline_does_not_cancel_the_lock_delay(proxy, other, name):
    proxy.hold_responses = "/v1/sessions/beat"
    with Client(proxy.endpoint, ttl=3) as db, pytest.raises(Lost), db.lock(name, delay=60) as held:
        assert held.lost.wait(PATIENCE)
    eventually(lambda: other.lock(name).inspect().is_delayed)
