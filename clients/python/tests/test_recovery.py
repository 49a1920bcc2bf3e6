"""Refusals that pass, removed records and slow links."""

import asyncio
from collections import defaultdict

import pytest
from support import PATIENCE, background, eventually, post

from tenure import Client, Lost, Refused, Unavailable, aio
from tenure._connection.cluster import Cluster
from tenure._connection.responses import Fault

REMOVED = {"results": [{"outcome": "NOT_REGISTERED"}]}


def full(reason="QUOTA"):
    return Refused("no room", 8, reason)


class Script:
    """Replaces the next responses to a path, and records the requests."""

    def __init__(self, monkeypatch):
        self.responses = defaultdict(list)
        self.requests = defaultdict(list)
        self.round_trip = 0
        send = Cluster.once

        async def once(cluster, path, message, timeout, *args):
            self.requests[path].append(message)
            await asyncio.sleep(min(self.round_trip, timeout))
            if timeout < self.round_trip:
                raise Fault("no response", True)
            if not self.responses[path]:
                return await send(cluster, path, message, timeout, *args)
            if isinstance(response := self.responses[path].pop(0), Exception):
                raise response
            return response

        monkeypatch.setattr(Cluster, "once", once)


@pytest.fixture
def script(monkeypatch):
    return Script(monkeypatch)


@pytest.mark.parametrize("is_async", [False, True])
def test_run_outlasts_a_full_quota_or_queue(db, name, script, caplog, is_async):
    script.responses["/v1/sessions/open"] = [full()]
    script.responses["/v1/elections/stand"] = [full("QUEUE_FULL")]
    own = full()

    def lead(_term):
        raise own

    async def main():
        async with aio.Client() as client:
            await client.election(name).run(lead)

    running = background(asyncio.run, main()) if is_async else background(db.election(name).run, lead)
    assert running.exception(PATIENCE) is own
    assert caplog.text.count("campaigning again") == 2
    assert caplog.text.count("no longer campaigning") == 1


@pytest.mark.parametrize(("reason", "wait"), [("", None), ("QUOTA", 0)])
def test_run_ends_on_a_final_refusal_or_after_its_wait(db, name, script, reason, wait):
    script.responses["/v1/elections/stand"] = [full(reason)]
    election = db.election(name)
    with pytest.raises(Refused):
        election.run(lambda _: election.stop(), wait=wait)


def test_drain_survives_registering_again(db, name, script, caplog):
    with db.register(name, port=1) as me:
        me.drain()
        script.responses["/v1/registry/register"] = [full()]
        script.responses["/v1/registry/set-instance"] = [full()]
        script.responses["/v1/registry/beat"] = [REMOVED, REMOVED]
        me.health("passing")

        eventually(lambda: not script.responses["/v1/registry/set-instance"])
        assert caplog.text.count("no room") == 1
        assert script.requests["/v1/registry/register"][-1]["health"] == "HEALTH_STARTING"
        beats = script.requests["/v1/registry/beat"]
        eventually(lambda: beats[-1]["heartbeats"][0]["health"] == "HEALTH_PASSING")
        assert not db.resolve(name).all


def test_late_copies_of_a_drain_do_not_undo_the_undrain(db, name, script):
    with db.register(name, port=1) as me:
        me.drain()
        copies = script.requests["/v1/registry/set-instance"].copy()
        me.undrain()

        assert {post("/v1/registry/set-instance", **copy)["outcome"] for copy in copies} == {"CHANGED"}
        assert db.resolve(name).all


def test_the_drain_of_a_shutdown_is_retried_and_ignores_the_minimum(db, other, name, script):
    post("/v1/registry/set-policy", service=name, policy={"min_available": 1})
    with db.register(name, port=1), db.lock(name):
        resolver = other.resolve(name)
        assert resolver.all
        script.responses["/v1/registry/set-instance"] = [full()]

        db.shutdown(2 * PATIENCE)
        eventually(lambda: not resolver.all)


def test_what_starts_during_an_outage_fails_or_keeps_trying(member, caplog):
    with Client(member.endpoint, timeout=1) as db:
        assert not db.resolve("web").all
        with pytest.raises(Unavailable):
            db.election("e").lead().stand()

        election = db.election("e")
        background(election.run, lambda term: term.lost.wait())
        eventually(lambda: "campaigning again" in caplog.text)
        member.start()
        eventually(lambda: election.is_leader)


def test_heartbeats_adapt_to_a_slow_link(db, name, script):
    with db.register(name, port=1, ttl=6) as me:
        script.round_trip = 1.2
        script.responses["/v1/registry/beat"] = [REMOVED]
        me.health("passing")
        eventually(lambda: len(script.requests["/v1/registry/register"]) > 1)
        script.round_trip = 0


def test_loss_reason_includes_the_last_renewal_error(endpoints, name, script):
    script.responses["/v1/sessions/beat"] = [Refused("authentication failed")] + [Fault("cut", True)] * 500
    text = "no renewal was confirmed in time: authentication failed"
    with Client(endpoints, ttl=3) as db, pytest.raises(Lost, match=text), db.lock(name) as held:
        held.lost.wait(PATIENCE)
