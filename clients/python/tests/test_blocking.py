"""The client without asyncio."""

import json
import os
import threading
import time
import urllib.error
import urllib.request

import pytest

from tenure import Busy, Delete, Get, Key, Lost, Put, Stale


def test_keys(db, name):
    revision = db.kv.put(name, "1")
    assert (db.kv.get(name).text, db.kv.get(name).revision, db.kv.get(name + "?")) == ("1", revision, None)
    done = db.kv.txn([Key(name).value == "1"], then=[Put(name, "2"), Get(name)], otherwise=[Delete(name)])
    assert done.succeeded and done.found[0][0].text == "2"
    assert not db.kv.txn([Key(name).version == 0], then=[Put(name, "3")]).succeeded
    db.kv.delete(name)
    seen = []
    for change in db.kv.watch(name, revision=revision):
        seen.append((change.pair.value, change.is_deleted))
        if change.is_deleted:
            break
    assert seen == [(b"2", False), (b"", True)]


def test_many_keys(db, name):
    for start in range(0, 2500, 100):
        db.kv.txn(then=[Put(f"{name}/{number:04}", "x") for number in range(start, start + 100)])
    keys = [pair.key.decode() for pair in db.kv.list(name + "/")]
    assert keys == [f"{name}/{number:04}" for number in range(2500)]
    assert len(db.kv.list(name, limit=1200)) == 1200


def test_lock(db, name):
    with db.lock(name) as held:
        held.kv.put(name, "1")
        with pytest.raises(Busy), db.lock(name, wait=0):
            pass
    with pytest.raises(Stale):
        held.kv.put(name, "2")
    with db.lock([name, name + "2"]) as both:
        assert set(both.tokens) == {name, name + "2"}
    with db.lock(name, permits=2, of=4), db.lock(name, permits=2, of=4):
        pass


def test_the_guard_of_several_locks_is_one_header_value(db, endpoints, name):
    def write(guard):
        url = f"http://{endpoints.split(',')[0]}/v3/kv/txn"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(urllib.request.Request(url, body, {"tenure-guard": guard})).close()

    body = json.dumps({"success": [Put(name, "1").message()]}).encode()
    with db.lock([name, f"{name}/2"]) as held:
        write(held.guard)
    with pytest.raises(urllib.error.HTTPError):
        write(held.guard)


def test_locked_function(db, name):
    @db.locked(name + "/{day}", wait=0)
    def report(day, length=1):
        with pytest.raises(Busy):
            db.lock(f"{name}/{day}", wait=0).acquire()
        return day * length

    assert report("mon", length=2) == "monmon"


def test_a_forked_process_holds_nothing(db, name):
    with db.lock(name) as held:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                held.check()
            except Lost:
                try:
                    db.lock(name, wait=0).acquire()
                except Busy:
                    held.release()
                    code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        held.check()
        held.kv.put(name, "still held")


def test_election(db, name):
    election = db.election(name)
    with election.lead("10.0.0.7:5432", id="n1") as term:
        term.proclaim("10.0.0.7:5433")
        leader = election.leader()
        assert (leader.id, leader.value, leader.epoch) == ("n1", "10.0.0.7:5433", term.epoch)
        events = election.observe()
        assert next(events).kind == "started"
    assert next(events).kind == "ended"
    assert election.leader() is None


def test_run_campaigns_again_after_each_term(db, name):
    epochs = []

    def lead(term):
        epochs.append(term.epoch)
        if len(epochs) == 3:
            raise StopIteration

    with pytest.raises(StopIteration):
        db.election(name).run(lead)
    assert epochs == [1, 2, 3]


def test_registry(db, name):
    with db.register(name, port=8080, host="web1", labels={"v": "2"}):
        web = db.resolve(name)
        found = web.pick()
        assert (found.host, found.port, found.labels) == ("web1", 8080, {"v": "2"})
    end = time.monotonic() + 10
    while web.all:
        assert time.monotonic() < end
    assert web.pick() is None


def test_a_lease_ends_with_its_keys(db, name):
    with db.lease(5) as lease:
        db.kv.put(name, "1", lease=lease.id)
    assert db.kv.get(name) is None


def test_threads_share_a_client(db, name):
    counted = []

    def work():
        for _ in range(20):
            with db.lock(name):
                counted.append(len(counted))

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert counted == list(range(160))
