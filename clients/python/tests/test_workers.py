"""The threads in which checks, rank functions and `to_thread` run."""

import asyncio
import importlib.util
import sys
import threading
import time
from types import SimpleNamespace

import pytest
from support import PATIENCE, eventually, require, run_program

from tenure import Client, aio
from tenure._latch import Interrupted
from tenure._worker import Worker
from tenure.testing import FakeServer


@pytest.mark.parametrize("error", [OSError(), StopIteration(), SystemExit()], ids=repr)
def test_check_keeps_its_thread_through_failures(db: Client, name: str, error: BaseException) -> None:
    threads = []

    def ping() -> None:
        threads.append(threading.current_thread())
        raise error

    with db.register(name, port=1).check(ping, every=0.01):
        eventually(lambda: len(threads) > 5)
    assert len(set(threads)) == 1


def test_rank_function_keeps_its_thread_through_candidacies(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    spare = {}
    monkeypatch.setattr("tenure._worker._spare", spare)
    threads = set()

    def rank() -> int:
        threads.add(threading.current_thread())
        return 1

    for _ in range(3):
        db.election(name).lead(rank=rank).stand().resign()
        eventually(lambda: any(spare.values()))
    assert len(threads) == 1


def test_late_result_is_discarded_and_django_cleans_up_after_each_call(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cleanups = []
    django = SimpleNamespace(close_old_connections=lambda: cleanups.append(threading.current_thread()))
    monkeypatch.setitem(sys.modules, "django.db", django)

    async def main() -> None:
        worker = Worker()
        may_return = threading.Event()
        with pytest.raises(Interrupted):
            await worker.call(may_return.wait, 0.05)

        may_return.set()
        thread = await worker.call(threading.current_thread, PATIENCE)
        assert cleanups == [thread, thread]

    asyncio.run(main())


@pytest.mark.parametrize("runtime", ["threading", "gevent", "eventlet"])
def test_rank_function_runs_in_each_runtime(endpoints: str, name: str, runtime: str) -> None:
    require(importlib.util.find_spec(runtime), runtime)
    patches = {
        "gevent": "from gevent import monkey; monkey.patch_all()",
        "eventlet": "import eventlet; eventlet.monkey_patch()",
    }
    source = f"""
        import warnings; warnings.simplefilter("ignore")
        {patches.get(runtime, "")}
        import os, sys, tenure
        db = tenure.Client()
        candidacy = db.election(sys.argv[1]).lead(rank=lambda: len(db.kv.list(sys.argv[1])), wait=30)
        candidacy.stand().resign()
        candidacy.stand().resign()
        if {runtime != "eventlet"}:
            if not os.fork():
                candidacy.stand().resign()
                os._exit(0)
            assert os.waitpid(-1, 0)[1] == 0
    """
    run_program(source, name)


def test_cancelled_thread_leaves_the_loop_idle_under_anyio() -> None:
    require(importlib.util.find_spec("anyio"), "anyio")
    import anyio

    async def main(endpoint: str) -> None:
        loop = asyncio.get_running_loop()
        finished = threading.Event()

        def work() -> None:
            loop.call_soon_threadsafe(scope.cancel)
            time.sleep(0.5)
            held.check()
            finished.set()

        async with aio.Client(endpoint) as db, db.lock("job") as held:
            with anyio.CancelScope() as scope:
                try:
                    await held.to_thread(work)
                finally:
                    cancellations = asyncio.current_task().cancelling()
            assert scope.cancelled_caught and finished.is_set()
            assert cancellations < 5

    with FakeServer() as server:
        asyncio.run(main(server.endpoint))
