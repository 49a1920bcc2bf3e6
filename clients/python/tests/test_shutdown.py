"""`shutdown`, and threads under a grant of asyncio. The holder test has the table of outcomes."""

import asyncio
import math
import threading
from collections.abc import Awaitable, Callable, Iterator

import pytest
from support import PATIENCE, background, eventually, is_free, post, run_program

from tenure import Client, Closed, Locked, Lost, Run, aio
from tenure.testing import FakeServer

#: A grace period that no test reaches.
LONG = 600


@pytest.fixture(params=["real", "fake"])
def endpoints(request: pytest.FixtureRequest, endpoints: str) -> Iterator[str]:
    with FakeServer() as fake:
        yield fake.endpoint if request.param == "fake" else endpoints


only_real = pytest.mark.parametrize("endpoints", ["real"], indirect=True)


def test_a_client_that_was_shut_down_never_reopens(db: Client, name: str) -> None:
    db.lock(name).once(lambda *_: None, per=3600)
    db.shutdown(LONG)
    db.close()

    with db:
        for start in (
            db.lock(name).acquire,
            db.election(name).lead().stand,
            db.register(name, port=1).register,
            lambda: db.lock(name).once(lambda *_: None, per=3600),
            lambda: db.election(name).run(print),
            lambda: db.lease(5),
            lambda: db.resolve(name),
            lambda: db.kv.get(name),
        ):
            with pytest.raises(Closed, match="shut down"):
                start()


@pytest.mark.parametrize("grace", [-1, math.nan])
def test_an_invalid_grace_period_changes_nothing(db: Client, name: str, grace: float) -> None:
    with pytest.raises(ValueError, match="grace must be at least 0"):
        db.shutdown(grace)
    assert db.lock(name).acquire().remaining


def test_only_running_work_continues_in_the_grace_period(db: Client, other: Client, name: str) -> None:
    instance = db.register(name, port=1).register()
    resolver = db.resolve(name)
    election = db.election(name)
    leading = background(election.run, lambda term: term.lost.wait())

    def job(held: Locked, _run: Run) -> None:
        waiter = background(db.lock(name).acquire)
        eventually(lambda: election.is_leader and other.lock(name).inspect().waiters)
        stopping.append(background(db.shutdown, LONG))

        assert isinstance(waiter.exception(PATIENCE), Closed)
        assert leading.result(PATIENCE) is None
        eventually(lambda: not resolver.all)
        assert isinstance(background(db.lock(f"{name}/new").acquire).exception(PATIENCE), Closed)
        for start in (instance.undrain, election.lead().stand):
            with pytest.raises(Closed):
                start()

        with db.lock(f"{name}/inner", ttl=20) as inner:
            inner.kv.put(name, "written")
        held.check()
        assert not stopping[0].done()

    stopping = []
    db.lock(name).once(job, per=3600)
    stopping[0].result(PATIENCE)
    assert other.lock(name).last_run().state == "succeeded"


def test_an_inner_waiter_keeps_its_place(db: Client, other: Client, name: str) -> None:
    def work() -> None:
        with db.lock(name), db.lock(f"{name}/inner") as inner:
            inner.check()

    with other.lock(f"{name}/inner"):
        working = background(work)
        outsider = background(db.lock(f"{name}/inner").acquire)
        eventually(lambda: len(other.lock(f"{name}/inner").inspect().waiters) == 2)
        stopping = background(db.shutdown, LONG)
        assert isinstance(outsider.exception(PATIENCE), Closed)

    working.result(PATIENCE)
    stopping.result(PATIENCE)


def test_a_job_that_was_asked_to_stop_fails_without_having_looked(
    db: Client, other: Client, name: str
) -> None:
    with pytest.raises(Lost, match="closed"):
        db.lock(name).once(lambda *_: db.shutdown(0), per=3600)
    assert other.lock(name).last_run().state == "failed"


def test_a_handle_is_running_work_until_it_is_released(endpoints: str, other: Client, name: str) -> None:
    db = Client(endpoints, timeout=3)
    held = db.lock(name).acquire()
    db.shutdown(LONG)
    db.lock(f"{name}/inner").acquire().release()
    held.check()

    # The shorter grace period applies.
    background(db.shutdown, 0.1).result(PATIENCE)
    assert held.lost.is_set() and held.remaining
    with pytest.raises(Closed):
        db.lock(f"{name}/inner").acquire()
    held.kv.put(name, "cleaned up")

    held.release()
    assert is_free(other, name)


@only_real
def test_an_instance_stays_drained_until_the_work_ends(db: Client, name: str) -> None:
    def instances() -> list[dict[str, object]]:
        return post("/v1/registry/lookup", services={"service": name}).get("instances", [])

    db.register(name, port=1).register()
    with db.lock(name):
        db.shutdown(0)
        eventually(lambda: [one.get("routable", False) for one in instances()] == [False])
    eventually(lambda: not instances())


def test_leaving_the_client_waits_for_its_shutdown(endpoints: str, other: Client, name: str) -> None:
    async def main() -> None:
        started = asyncio.Event()
        leaving = asyncio.Event()

        async def job(held: aio.Locked, _run: Run) -> None:
            started.set()
            await leaving.wait()
            inner = await asyncio.create_task(db.lock(f"{name}/inner").acquire())
            await inner.release()
            held.check()

        async with aio.Client(endpoints) as db:
            working = asyncio.create_task(db.lock(name).once(job, per=3600))
            await asyncio.wait_for(started.wait(), PATIENCE)
            stopping = asyncio.create_task(db.shutdown(LONG))
            with pytest.raises(Closed):
                await db.lock(name).acquire()
            leaving.set()
        await asyncio.gather(working, stopping)

    asyncio.run(main())
    assert other.lock(name).last_run().state == "succeeded"


def test_a_signal_handler_ends_the_worker_loops(endpoints: str, other: Client, name: str) -> None:
    source = """
        import contextlib, signal, sys, threading, tenure
        db = tenure.Client(sys.argv[1], ttl=300)
        signal.signal(signal.SIGTERM, lambda *_: db.shutdown(600))
        def work(name, step):
            with contextlib.suppress(tenure.Closed):
                while True:
                    with db.lock(name) as held:
                        step()
                        held.check()
        threading.Thread(target=work, args=(sys.argv[2] + "/2", int)).start()
        work(sys.argv[2], lambda: signal.raise_signal(signal.SIGTERM))
    """
    run_program(source, endpoints, name)
    assert is_free(other, name) and is_free(other, f"{name}/2")


def test_a_signal_handler_does_not_hold_up_the_interrupted_job(db: Client, name: str) -> None:
    may_end = threading.Event()
    slow = background(lambda: db.lock(f"{name}/slow").once(lambda *_: may_end.wait(PATIENCE), per=3600))
    eventually(db.lock(f"{name}/slow").last_run)

    def job(held: Locked, _run: Run) -> None:
        db.shutdown(LONG)
        assert db.lock(f"{name}/slow").last_run().state == "started"
        held.check()

    try:
        db.lock(name).once(job, per=3600)
    finally:
        may_end.set()
    slow.result(PATIENCE)


@only_real
def test_the_exit_waits_for_a_daemon_thread_in_its_grace_period(
    endpoints: str, other: Client, name: str
) -> None:
    source = """
        import sys, threading, time, tenure
        db = tenure.Client(sys.argv[1], ttl=300)
        started = threading.Event()
        def job(held, _run):
            started.set()
            threading.main_thread().join()
            time.sleep(0.5)
            held.check()
        threading.Thread(target=lambda: db.lock(sys.argv[2]).once(job, per=3600), daemon=True).start()
        started.wait()
        with db.lock(sys.argv[2] + "/main"):
            db.shutdown(600)
    """
    run_program(source, endpoints, name)
    assert other.lock(name).last_run().state == "succeeded"


@only_real
@pytest.mark.parametrize("loss", ["depose", "revoke"])
@pytest.mark.parametrize("is_lost_first", [True, False])
def test_a_lost_grant_does_not_delay_the_exit(
    endpoints: str, name: str, loss: str, is_lost_first: bool
) -> None:
    source = f"""
        import sys, threading, tenure
        db = tenure.Client()
        tenure._holder.holder.CLOSE_GRACE = 0.1
        may_exit = threading.Event()
        def lead(term):
            if {is_lost_first}:
                db.kv.put(sys.argv[1], "")
                term.lost.wait()
            may_exit.set()
            term.lost.wait()
            if not {is_lost_first}:
                db.kv.put(sys.argv[1], "")
            threading.Event().wait()
        threading.Thread(target=db.election(sys.argv[1]).run, args=[lead], daemon=True).start()
        may_exit.wait()
        db.shutdown(600)
    """
    running = background(run_program, source, name)
    with Client(endpoints) as db:
        eventually(lambda: db.kv.get(name))

    term = post("/v1/elections/leader", name=name)["term"]
    if loss == "depose":
        post("/v1/elections/depose", name=name, token=term["token"])
    else:
        post("/v3/lease/revoke", ID=term["leader"]["session_id"])
    running.result(PATIENCE)


def test_a_job_that_a_leader_has_started_keeps_its_grace(db: Client, other: Client, name: str) -> None:
    def job(held: Locked, _run: Run) -> None:
        db.shutdown(LONG)
        assert term.lost.wait(PATIENCE)
        with db.lock(f"{name}/inner"):
            held.check()

    with pytest.raises(Lost, match="closed"), db.election(name).lead() as term:
        db.lock(name).once(job, per=3600)
    assert other.lock(name).last_run().state == "succeeded"


@only_real
def test_a_signal_handler_returns_although_it_blocks_the_log(endpoints: str, name: str) -> None:
    source = """
        import logging, signal, sys, threading, tenure
        logging.getLogger("tenure").addHandler(handler := logging.FileHandler("/dev/null"))
        db = tenure.Client(timeout=3)
        signal.signal(signal.SIGTERM, lambda *_: db.shutdown(0))
        thread = threading.Thread(target=db.lock(sys.argv[1], wait=30).acquire)
        thread.start(), thread.join()
        with handler.lock:
            signal.raise_signal(signal.SIGTERM)
    """
    run_program(source, name)


class ThreadUnderLock:
    """Work that blocks a thread under a lock of asyncio, until the test lets it end."""

    def __init__(self, endpoints: str, other: Client, name: str) -> None:
        self.db = aio.Client(endpoints, ttl=300, timeout=3)
        self.name = name
        self.other = other
        self.started = threading.Event()
        self.may_end = threading.Event()

    def work(self, *, expected: aio.Locked) -> None:
        assert aio.current() is expected
        self.started.set()
        assert self.may_end.wait(PATIENCE)

    async def hold(self) -> None:
        async with self.db.lock(self.name) as held:
            await held.to_thread(self.work, expected=held)

    async def wait_for_start(self) -> None:
        assert await asyncio.to_thread(self.started.wait, PATIENCE)

    async def break_lock(self) -> None:
        post("/v1/locks/break", name=self.name, token=self.other.lock(self.name).inspect().holders[0].token)

    async def assert_kept_until_it_ends(self, holding: asyncio.Task[None]) -> None:
        successor = background(self.other.lock(self.name).acquire)
        await asyncio.wait([holding], timeout=1)
        is_kept = not holding.done() and not successor.done()

        self.may_end.set()
        assert is_kept
        await asyncio.to_thread(successor.result, PATIENCE)


@only_real
@pytest.mark.parametrize(
    "stop",
    [lambda thread: thread.db.shutdown(0), lambda thread: thread.db.close(), ThreadUnderLock.break_lock],
    ids=["shutdown", "close", "break"],
)
def test_a_thread_keeps_its_grant_when_asked_to_stop(
    endpoints: str, other: Client, name: str, stop: Callable[[ThreadUnderLock], Awaitable[None]]
) -> None:
    async def main() -> None:
        thread = ThreadUnderLock(endpoints, other, name)
        async with thread.db:
            holding = asyncio.create_task(thread.hold())
            await thread.wait_for_start()
            await stop(thread)

            await thread.assert_kept_until_it_ends(holding)
            with pytest.raises(Lost):
                await holding

    asyncio.run(main())


@only_real
def test_a_thread_keeps_its_grant_when_its_task_is_cancelled(
    endpoints: str, other: Client, name: str
) -> None:
    async def main() -> None:
        thread = ThreadUnderLock(endpoints, other, name)
        async with thread.db:
            holding = asyncio.create_task(thread.hold())
            await thread.wait_for_start()
            holding.cancel()

            await thread.assert_kept_until_it_ends(holding)
            with pytest.raises(asyncio.CancelledError):
                await holding

    asyncio.run(main())


@only_real
def test_a_thread_keeps_its_grant_when_its_block_is_left(endpoints: str, other: Client, name: str) -> None:
    async def leave_early(thread: ThreadUnderLock) -> None:
        async with thread.db.lock(name) as held:
            calling = asyncio.create_task(held.to_thread(thread.work, expected=held))
            await thread.wait_for_start()
            assert not calling.done()

    async def main() -> None:
        thread = ThreadUnderLock(endpoints, other, name)
        async with thread.db:
            holding = asyncio.create_task(leave_early(thread))
            await thread.wait_for_start()

            await thread.assert_kept_until_it_ends(holding)
            await holding

    asyncio.run(main())


def test_a_thread_returns_its_result_and_obeys_hold_at_most(endpoints: str, other: Client, name: str) -> None:
    async def main() -> None:
        async with aio.Client(endpoints) as db:
            async with db.lock(name) as held:
                assert await held.to_thread(int, "ff", base=16) == 255
                with pytest.raises(RuntimeError, match="StopIteration"):
                    await held.to_thread(next, iter(()))
            with pytest.raises(Lost, match="released"):
                await held.to_thread(print)

            with pytest.raises(Lost, match="hold_at_most"):
                async with db.lock(name, hold_at_most=0.5, delay=0) as held:
                    await held.to_thread(other.lock(name, wait=PATIENCE).acquire)
            assert other.lock(name).inspect().holders

    asyncio.run(main())
