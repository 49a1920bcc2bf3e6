"""Event loops, gevent, forks, signals and the end of the interpreter."""

import importlib.util
from urllib.parse import urlsplit

import pytest
from support import is_free, require, run_program

from tenure.testing import FakeServer

pytestmark = pytest.mark.usefixtures("endpoints")


def test_uvloop(name):
    require(importlib.util.find_spec("uvloop"), "uvloop")
    source = """
        import sys, uvloop, tenure.aio
        async def main():
            async with tenure.aio.Client() as db, db.lock(sys.argv[1]) as held:
                changes = db.kv.watch(sys.argv[1])
                await held.kv.put(sys.argv[1], "x" * 1_200_000)
                assert len((await changes.__anext__()).pair.value) == 1_200_000
        uvloop.run(main())
    """
    run_program(source, name)


@pytest.mark.parametrize("first", ["", "import tenure"])
def test_gevent(other, name, first):
    require(importlib.util.find_spec("gevent"), "gevent")
    source = f"""
        {first}
        from gevent import monkey; monkey.patch_all(ssl={not first})
        import asyncio, gevent, os, sys, threading, tenure
        db = tenure.Client(os.environ["TENURE_ENDPOINTS"].replace("127.0.0.1", "localhost"), ttl=300)
        lock = db.lock(sys.argv[1])
        def work():
            with lock:
                gevent.sleep(0.01)
        gevent.joinall([gevent.spawn(work) for _ in range(5)], raise_error=True)
        asyncio.run(asyncio.sleep(0))

        called = threading.Event()
        held = db.lock(sys.argv[1] + "/2", hold_at_most=1).acquire()
        held.on_lost(lambda _: (db.kv.get("k"), called.set()))
        held.lost.wait(), called.wait()

        if not os.fork():
            work()
            os._exit(0)
        assert os.waitpid(-1, 0)[1] == 0
        lock.acquire()
    """
    run_program(source, name)
    assert is_free(other, name)


def test_gevent_lets_a_signal_handler_shut_down(name):
    require(importlib.util.find_spec("gevent"), "gevent")
    source = """
        from gevent import monkey; monkey.patch_all()
        import gevent, signal, sys, tenure
        db = tenure.Client()
        signal.signal(signal.SIGTERM, lambda *_: db.shutdown(0.1))
        held = db.lock(sys.argv[1]).acquire()
        gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGTERM)
        assert held.lost.wait(30) and held.remaining
    """
    run_program(source, name)


def test_eventlet(other, name):
    require(importlib.util.find_spec("eventlet"), "eventlet")
    source = """
        import warnings; warnings.simplefilter("ignore")
        import eventlet; eventlet.monkey_patch()
        import os, sys, threading, tenure
        db = tenure.Client(os.environ["TENURE_ENDPOINTS"].replace("127.0.0.1", "localhost"), ttl=300)
        called = threading.Event()
        with db.lock(sys.argv[1]) as held:
            held.on_lost(lambda _: (db.lock(sys.argv[1]).acquire(), called.set()))
        called.wait()
    """
    run_program(source, name)
    assert is_free(other, name)


def test_exit_is_quiet_and_releases_everything(other, name):
    source = """
        import os, sys, threading, tenure
        db = tenure.Client(os.environ["TENURE_ENDPOINTS"].replace("127.0.0.1", "localhost"), ttl=300)
        name = sys.argv[1]
        def steps():
            with db.lock(name):
                yield
        suspended = steps()
        next(suspended)
        db.register(name, port=1).register()
        threading.Thread(target=next, args=[db.kv.watch(name)], daemon=True).start()

        leading = threading.Event()
        def lead():
            with db.election(name).lead() as term:
                leading.set()
                term.lost.wait()
        threading.Thread(target=lead, daemon=True).start()
        leading.wait()
    """
    run_program(source, name)
    assert is_free(other, name) and not other.resolve(name).all and not other.election(name).leader()


def test_objects_made_before_a_fork_work_in_the_child(name):
    source = """
        import os, sys, time, tenure
        db, name = tenure.Client(), sys.argv[1]
        lock, election, resolver = db.lock(name), db.election(name), db.resolve(name)
        instance = db.register(name, port=1).register()
        held = db.lock(name + "/parent").acquire()
        if not os.fork():
            assert held.lost.is_set()
            with lock, election.lead(), instance:
                while len(resolver.all) < 2:
                    time.sleep(0.01)
            sys.exit()
        assert os.wait()[1] == 0
        held.kv.put(name, "still held")
        assert len(db.resolve(name).all) == 1
    """
    run_program(source, name)


def test_an_asyncio_client_works_in_one_event_loop_after_another(other, name):
    source = """
        import asyncio, sys, warnings, tenure.aio
        warnings.simplefilter("error", ResourceWarning)
        lock = tenure.aio.Client(ttl=300).lock(sys.argv[1])
        async def work():
            async with lock as held:
                await held.kv.put(sys.argv[1], "")
        asyncio.run(work())
        asyncio.run(work())
        held = asyncio.run(lock.acquire())
        assert asyncio.run(lock.check_token(held.token))

        async def abandon_a_waiter():
            waiter = asyncio.ensure_future(work())
            while not (await lock.inspect()).waiters:
                assert not waiter.done()
        asyncio.run(abandon_a_waiter())
        asyncio.run(held.release())
    """
    run_program(source, name)
    assert is_free(other, name)


def test_tooz_rejoins_its_groups_after_a_pause():
    require(importlib.util.find_spec("tooz"), "tooz")
    from tenure.tooz import ToozDriver

    with FakeServer() as server:
        driver = ToozDriver(b"me", urlsplit(f"tenure://{server.endpoint}"), {})
        driver.start()
        driver.create_group(b"group").get()
        driver.join_group(b"group", b"able").get()
        server.advance(60)
        assert not driver.get_members(b"group").get()

        driver.heartbeat()
        assert driver.get_member_capabilities(b"group", b"me").get() == b"able"
        driver.stop()
