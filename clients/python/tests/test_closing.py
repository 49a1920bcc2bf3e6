"""Shutdowns and blocked event loops under running code. The holder test covers more."""

import asyncio
import contextlib
import time

import pytest
from support import PATIENCE, Proxy, background, eventually, is_free

from tenure import Client, Closed, Lost, Run, aio
from tenure.testing import FakeServer


def test_a_job_that_close_has_asked_to_stop_fails_without_having_looked(
    db: Client, other: Client, name: str
) -> None:
    with pytest.raises(Lost, match="closed"):
        db.lock(name).once(lambda *_: db.close(), per=3600)
    assert other.lock(name).last_run().state == "failed"


def test_close_cancels_an_asyncio_job_at_once(other: Client, name: str) -> None:
    async def main() -> None:
        db = aio.Client()

        async def job(held: aio.Locked, _run: Run) -> None:
            closing.append(asyncio.create_task(db.close()))
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(1)
            assert held.remaining

        with pytest.raises(Lost, match="closed"):
            await db.lock(name).once(job, per=3600)
        await closing[0]

    closing: list[asyncio.Task[None]] = []
    asyncio.run(main())
    assert other.lock(name).last_run().state == "failed"


def test_a_block_that_obeys_close_raises(db: Client, name: str) -> None:
    with pytest.raises(Lost, match="closed"), db.lock(name) as held:
        db.close()
        assert held.lost.wait(PATIENCE) and held.remaining


def test_a_handle_can_be_released_while_close_waits_for_a_block(db: Client, other: Client, name: str) -> None:
    handle = db.lock(f"{name}/handle").acquire()
    with db.lock(name):
        closing = background(db.close)
        assert handle.lost.wait(PATIENCE)
        assert not is_free(other, f"{name}/handle")

        handle.release()
        assert is_free(other, f"{name}/handle")
    closing.result(PATIENCE)


def test_close_keeps_what_a_block_needs_until_it_ends(proxy: Proxy, other: Client, name: str) -> None:
    db = Client(proxy.endpoint, ttl=300)
    db.kv.put(name, "", lease=db.lease(300).id)
    watch = background(next, db.kv.watch(f"{name}/idle"))
    with db.lock(name):
        inner = db.lock(f"{name}/inner").acquire()
        waiter = background(db.lock(name).acquire)
        eventually(lambda: other.lock(name).inspect().waiters)
        db.close()

        assert isinstance(watch.exception(PATIENCE), Closed)
        assert isinstance(waiter.exception(PATIENCE), Closed)
        assert other.lock(f"{name}/inner").check_token(inner.token) and other.kv.get(name)

    eventually(lambda: not proxy.connections)
    assert is_free(other, name) and not other.kv.get(name)


def test_renewals_continue_while_asyncio_run_waits_for_a_cleanup(other: Client, name: str) -> None:
    remaining: list[float] = []

    async def work(started: asyncio.Event) -> None:
        async with aio.Client(ttl=5).lock(name) as held:
            started.set()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await asyncio.sleep(5)
            remaining.append(held.remaining)

    async def main() -> asyncio.Task[None]:
        task = asyncio.create_task(work(started := asyncio.Event()))
        await asyncio.wait_for(started.wait(), PATIENCE)
        return task

    asyncio.run(main()).result()
    assert remaining[0] > 0 and is_free(other, name)


def test_a_blocked_loop_does_not_use_up_the_timeout(other: Client, name: str) -> None:
    async def main() -> None:
        async with aio.Client(timeout=3) as db:
            writing = asyncio.create_task(db.kv.put(name, "written"))
            for _ in range(6):
                await asyncio.sleep(0)
                time.sleep(1)  # noqa: ASYNC251 (the subject of the test)
            await writing

    asyncio.run(main())
    assert other.kv.get(name).text == "written"


def test_work_in_blocking_steps_keeps_its_lock(endpoints: str, name: str) -> None:
    async def main() -> None:
        async with aio.Client(endpoints, ttl=8) as db, db.lock(name) as held:
            for _ in range(6):
                time.sleep(1.5)  # noqa: ASYNC251 (the subject of the test)
                await asyncio.sleep(0)
                held.check()

    asyncio.run(main())


def test_the_holder_knows_when_the_fake_operator_returns() -> None:
    async def main(server: FakeServer) -> None:
        async with aio.Client(server.endpoint) as db:
            held = await db.lock(["first", "second"]).acquire()
            term = await db.election("main").lead().stand()
            server.break_lock("second")
            assert term.remaining and not held.remaining
            server.depose("main", "stuck")
            with pytest.raises(Lost, match="deposed stuck"):
                term.check()

    with FakeServer() as server:
        asyncio.run(main(server))
