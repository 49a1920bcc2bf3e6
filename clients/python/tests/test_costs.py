"""The work of an acquisition is small, and must not grow with what the client holds besides."""

import asyncio
import contextlib
import gc
from unittest import mock

import pytest
from support import PATIENCE, count_steps, eventually

import tenure
from tenure import Client, Deadlock, aio
from tenure._loop import call
from tenure._recipes.held import _Link
from tenure.testing import FakeServer


@pytest.mark.usefixtures("patient_callers")
def test_blocking_locks_and_keys_need_no_other_thread(endpoints: str, name: str) -> None:
    def count_wakeups() -> int:
        with mock.patch.object(loop, "call_soon_threadsafe", wraps=loop.call_soon_threadsafe) as spy:
            with db.lock(name) as held:
                held.kv.put(name, "1")
            db.lock(name, wait=0).acquire().release()
            assert db.kv.get(name).text == "1"
        return spy.call_count

    loop = call(asyncio.get_running_loop)
    with Client(endpoints, ttl=300, timeout=10 * PATIENCE) as db:
        assert count_wakeups() > 0
        # Background work adds to some counts.
        eventually(lambda: count_wakeups() == 0)


@pytest.mark.usefixtures("patient_callers")
def test_an_asyncio_lock_needs_no_task(endpoints: str, name: str) -> None:
    async def count_tasks(db: aio.Client) -> int:
        loop = asyncio.get_running_loop()
        with mock.patch.object(loop, "create_task", wraps=loop.create_task) as spy:
            async with db.lock(name):
                pass
        return spy.call_count

    async def main() -> None:
        async with aio.Client(endpoints, ttl=300, timeout=10 * PATIENCE) as db, asyncio.timeout(PATIENCE):
            assert await count_tasks(db) > 0
            while await count_tasks(db):
                pass

    asyncio.run(main())


def test_an_acquisition_does_not_visit_the_other_grants(endpoints: str, name: str) -> None:
    async def use(db: aio.Client) -> None:
        async with db.lock(name):
            pass

    async def measure(db: aio.Client, count: int) -> int:
        async with contextlib.AsyncExitStack() as blocks:
            for number in range(count):
                await blocks.enter_async_context(db.lock(f"{name}/{number}"))

            # The least count omits background work, and the pruning of the chain of blocks.
            counts = []
            for _ in range(10):
                with count_steps() as steps:
                    await use(db)
                counts.append(len(steps))
            return min(counts)

    async def main() -> None:
        async with aio.Client(endpoints, ttl=300) as db:
            assert await measure(db, 200) < await measure(db, 2) + 200

    asyncio.run(main())


def test_blocks_that_end_out_of_order_leave_no_trail() -> None:
    def count_links() -> int:
        gc.collect()
        return sum(type(one) is _Link for one in gc.get_objects())

    with FakeServer() as server, Client(server.endpoint, ttl=300) as db, db.lock("outer") as outer:
        before = count_links()
        window = []
        for number in range(100):
            window.append(contextlib.ExitStack())
            held = window[-1].enter_context(db.lock(f"item/{number}"))
            if len(window) > 3:
                window.pop(0).close()
            assert tenure.current() is held

        # Cancelled timers keep their contexts until they are due.
        eventually(lambda: count_links() - before < 20)
        with pytest.raises(Deadlock):
            db.lock("outer").acquire()
        for block in window:
            block.close()
        assert tenure.current() is outer
