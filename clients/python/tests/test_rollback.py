"""A cluster that loses its history but keeps its ID."""

import contextlib

import pytest
from support import PATIENCE, Proxy, background, post

from tenure import Client, Compacted


def take(feed):
    return background(next, feed).result(PATIENCE)


def test_watches_fail_if_the_revision_went_back_and_new_ones_work(member):
    member.start_empty()
    with Client(member.endpoint) as db:
        db.kv.put("k", "1")
        revision = db.kv.put("k", "2")
        running = db.kv.watch("k")

        member.start_empty()
        for watch in (running, db.kv.watch("k", revision=revision)):
            with pytest.raises(Compacted, match="lost history"):
                take(watch)

        watch = db.kv.watch("k", revision=db.kv.list("k").revision)
        db.kv.put("k", "3")
        assert take(watch).pair.value == b"3"


def test_watch_fails_if_the_revision_jumped_over_a_lost_one(member):
    member.start_empty()
    with contextlib.closing(Proxy(member.endpoint)) as proxy, Client(proxy.endpoint) as db:
        for _ in range(5):
            db.kv.put("other", "")
        running = db.kv.watch("k")
        db.kv.put("k", "lost")
        take(running)

        proxy.hold_requests = "/"
        member.start_empty()
        member.kill()
        member.start()
        with Client(member.endpoint) as direct, direct.lock("job"):
            proxy.hold_requests = ()
            with pytest.raises(Compacted):
                take(running)


def test_observer_reports_another_leader_under_the_same_epoch_and_token(member):
    def start_with_leader(candidate):
        member.start_empty()
        post("/v3/lease/grant", member.endpoint, ID=1, TTL=600)
        post("/v1/elections/stand", member.endpoint, name="e", session_id=1, candidate_id=candidate)

    start_with_leader("old")
    with contextlib.closing(Proxy(member.endpoint)) as proxy, Client(proxy.endpoint) as db:
        events = db.election("e").observe()
        old = take(events).leader

        proxy.hold_requests = "/"
        start_with_leader("new")
        proxy.hold_requests = ()

        new = take(events).leader
        assert (new.id, new.epoch, new.token) == ("new", old.epoch, old.token)
