"""Closing, callbacks, nesting, and what an application can find out."""

import asyncio
import contextlib
import gc
import os
import pickle
import socket
import threading

import pytest
from support import PATIENCE, background, eventually, is_free, post

import tenure
from tenure import (
    Busy,
    Client,
    Closed,
    Deadlock,
    Leader,
    Refused,
    Stale,
    aio,
)
from tenure.testing import FakeServer


@pytest.fixture(params=["real", "fake"])
def either(request):
    with FakeServer() as fake:
        endpoints = fake.endpoint if request.param == "fake" else request.getfixturevalue("endpoints")
        with Client(endpoints) as db:
            yield db


def test_close_ends_everything(proxy, other, name):
    db = Client(proxy.endpoint, ttl=300)
    db.kv.put(name, "", lease=db.lease(300).id)
    db.register(name, port=1).register()
    held = other.lock(name).acquire()
    waiter = background(db.lock(name).acquire)
    watch = background(next, db.kv.watch(f"{name}/idle"))
    election = db.election(name)
    leading = background(election.run, lambda term: term.lost.wait())
    eventually(lambda: election.is_leader and other.lock(name).inspect().waiters)

    db.close()
    held.release()
    assert is_free(other, name)
    assert not (other.kv.get(name) or other.resolve(name).all or other.election(name).leader())
    assert isinstance(waiter.exception(PATIENCE), Closed)
    assert isinstance(watch.exception(PATIENCE), Closed)
    assert leading.result(PATIENCE) is None
    eventually(lambda: not proxy.connections)


def test_a_closed_client_can_be_used_again(db, other, name):
    lock = db.lock(name)
    election = db.election(name)
    instance = db.register(name, port=1)
    for _ in range(3):
        with lock, election.lead(), instance:
            changes = db.kv.watch(name)
            db.kv.put(name, "again", lease=db.lease(300).id)
            assert next(changes).pair.text == "again" and db.resolve(name).all
        db.close()
        assert not other.kv.get(name)


def test_a_closed_asyncio_client_can_be_used_again(other, name):
    async def main():
        db = aio.Client()
        for _ in range(2):
            held = await db.lock(name, wait=0).acquire()
            await db.close()
            await held.release()
            assert not held.remaining and is_free(other, name)

    asyncio.run(main())


def test_a_run_loop_does_not_reopen_its_client(db, name, monkeypatch):
    def close_first(runner):
        db.close()
        return []

    # Closes after the loop has decided to stand.
    monkeypatch.setattr("tenure._blocking_grants.enclosing", close_first)
    db.election(name).run(lambda _: pytest.fail("elected"))


def test_lenient_arguments_and_calls_keep_working(endpoints, name):
    with Client(f"tcp://{endpoints}") as db:
        db.kv.put(name, "")
        assert len(db.kv.list(name, limit=-1)) == 1

        lock = db.lock(name)
        with lock:
            lock.__exit__(None, None, None)
            lock.__enter__()
        assert is_free(db, name)
        lock.__exit__(None, None, None)


@pytest.mark.parametrize("from_inside", [True, False])
def test_close_does_not_release_under_running_code(other, name, from_inside):
    db = Client(ttl=300, timeout=3)
    db.lock(f"{name}/2").acquire()
    with db.lock(name):
        db.close() if from_inside else background(db.close).result(PATIENCE)
        assert not is_free(other, name) and not is_free(other, f"{name}/2")
    eventually(lambda: is_free(other, name))


def test_a_dropped_client_ends_once_it_holds_nothing(proxy, other, name):
    held = Client(proxy.endpoint).lock(name).acquire()
    Client(proxy.endpoint).resolve(name)
    Client(proxy.endpoint).kv.watch(name)
    gc.collect()
    held.kv.put(name, "still held")

    held.release()
    del held
    eventually(lambda: not gc.collect() and not proxy.connections)


def test_callbacks_may_block_raise_and_call_the_client(db, name, caplog):
    unblock = threading.Event()
    with db.lock(f"{name}/2"), db.lock(name) as held:
        held.on_release_requested(lambda _: unblock.wait())
        held.on_release_requested(lambda _: 1 / 0)
        held.on_release_requested(lambda _: held.release())
        post("/v1/locks/request-release", name=name, token=held.token)
        assert held.lost.wait(PATIENCE)
    eventually(lambda: "ZeroDivisionError" in caplog.text)
    unblock.set()


def test_a_nested_acquire_fails_only_if_it_would_deadlock(either, name):
    with either.lock(name), pytest.raises(Deadlock):
        either.lock([f"{name}/2", name]).acquire()
    with either.election(name).lead(), pytest.raises(Deadlock):
        either.election(name).lead().stand()

    permit = either.lock(name, of=2)
    foreign = permit.acquire()
    background(lambda: (eventually(lambda: permit.inspect().waiters), foreign.release()))
    with permit, permit, pytest.raises(Deadlock):
        permit.acquire()

    reader = either.lock(name, shared=True)
    with reader, reader:
        background(either.lock(name).acquire)
        eventually(lambda: reader.inspect().waiters)
        with pytest.raises(Deadlock):
            reader.acquire()


def test_threads_that_share_a_lock_object_release_their_own_grants(either, name):
    permit = either.lock(name, of=2)
    with permit:
        second = background(permit.__enter__).result(PATIENCE)
    assert [holder.token for holder in permit.inspect().holders] == [second.token]
    permit.__exit__(None, None, None)
    assert is_free(either, name)


def test_a_block_may_release_early(db, name):
    async def main():
        async with aio.Client() as client, client.lock(name) as held:
            await held.release()
            assert not await client.lock(name).check_token(held.token)

    with db.lock(name) as held:
        held.release()
        asyncio.run(main())


def test_decorated_coroutines_and_generators_run_under_the_lock(db, name):
    async def coroutine():
        return db.lock(name).check_token(aio.current().token)

    def generator():
        yield db.lock(name).check_token(tenure.current().token)

    assert asyncio.run(db.locked(name)(coroutine)())
    assert list(db.locked(name)(generator)()) == [True]
    for lazy in (lambda: coroutine(), contextlib.contextmanager(generator)):
        with pytest.raises(TypeError):
            db.locked(name)(lazy)()


def test_writes_under_the_text_of_a_guard_end_with_any_of_its_locks(either, name):
    with either.lock(f"{name}/outer") as outer:
        with either.lock([name, f"{name}/2"]) as held:
            kv = either.kv.guarded(f"{outer.guard},{held.guard}")
            kv.put(name, "held")
        for stale in (kv, outer.kv.guarded(held.guard), held.kv.guarded(outer.guard)):
            with pytest.raises(Stale):
                stale.put(name, "late")


def test_holders_are_named_and_tokens_can_be_checked(either, name):
    process = f"{socket.gethostname()}:{os.getpid()}"
    lock = either.lock(name, wait=0)
    with lock as held:
        assert [holder.name for holder in lock.inspect().holders] == [process]
        assert lock.check_token(held.token) and lock.token_floor() <= held.token
        with pytest.raises(Busy, match=process):
            lock.acquire()
    assert not lock.check_token(held.token) and lock.token_floor() > held.token


def test_busy_has_the_obstacle_in_its_fields(either, name):
    with either.lock(name) as held, pytest.raises(Busy) as lock:
        either.lock([f"{name}/free", name], wait=0).acquire()
    copy = pickle.loads(pickle.dumps(lock.value))
    assert (copy.name, [holder.token for holder in copy.holders]) == (name, [held.token])

    term = either.election(name).lead("address", id="first").stand()
    with pytest.raises(Busy) as election:
        either.election(name).lead(wait=0).stand()
    assert (election.value.name, election.value.leader) == (name, Leader(1, term.token, "first", "address"))


def test_elections_have_a_time_limit_and_a_stop(either, name):
    first = either.election(name)
    second = either.election(name)
    leading = background(first.run, lambda term: term.lost.wait())
    eventually(lambda: first.is_leader)
    with pytest.raises(Busy):
        second.lead(wait=0.1).stand()
    assert not second.candidates()

    waiting = background(second.run, lambda _: pytest.fail("elected"))
    eventually(second.candidates)
    for election, running in ((second, waiting), (first, leading)):
        election.stop()
        running.result(PATIENCE)
    eventually(lambda: not first.leader())


def test_a_drained_instance_receives_no_traffic(either, name):
    with either.register(name, port=1) as instance:
        resolver = either.resolve(name)
        assert resolver.all
        instance.drain(30)
        eventually(lambda: not resolver.all)
        instance.undrain()
        eventually(lambda: resolver.all)


def test_a_cluster_without_tracked_acquisitions_serves_only_leases():
    class UntrackedServer(FakeServer):
        async def _v1_sessions_open(self, request):
            return {"session": (await super()._v1_sessions_open(request))["session"]}

    with UntrackedServer() as server, Client(server.endpoint) as db:
        for request in (db.lock("job", wait=PATIENCE).acquire, lambda: db.election("e").run(pytest.fail)):
            with pytest.raises(Refused, match="upgrade all its members") as refusal:
                request()
            assert refusal.value.reason == "UNTRACKED"

        with db.lease(ttl=60) as lease:
            db.kv.put("key", "value", lease=lease.id)
            assert db.kv.get("key").lease == lease.id


def test_a_replaced_instance_cannot_drain_its_successor(db, name):
    with db.register(name, id="a", port=1) as first, db.register(name, id="a", port=2, takeover=True):
        with pytest.raises(Refused, match="taken over"):
            first.drain()
        assert db.resolve(name).all


def test_a_repeated_registration_sets_the_heartbeat_interval(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    async def respond(_cluster: object, path: str, *_arguments: object) -> object:
        calls.append(path)
        return {"results": [{"outcome": "NOT_REGISTERED"}], "outcome": "REGISTERED", "ttl_s": 1}

    with db.register(name, ttl=300) as instance, monkeypatch.context() as patch:
        patch.setattr("tenure._connection.cluster.Cluster.once", respond)
        instance.health("warning", "causes a heartbeat")
        eventually(lambda: calls.count("/v1/registry/beat") > 2)
