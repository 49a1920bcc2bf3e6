"""Requests to stop a leader, and their report to the server."""

import asyncio
import contextlib
import json
import threading
from typing import Any

import pytest
from support import PATIENCE, background, eventually, post

from tenure import Client, Lost, Term, Unavailable, aio
from tenure._connection.cluster import Cluster
from tenure.testing import FakeServer


def transfer(other: Client, name: str, deadline_s: int = PATIENCE) -> None:
    """Transfer the leadership to a new candidate that resigns at once, and wait for the outcome."""
    background(lambda: other.election(name).lead(id="other").stand().resign())
    eventually(other.election(name).candidates)

    request = {"name": name, "transfer_id": name, "to_candidate_id": "other", "deadline_s": deadline_s}
    with contextlib.suppress(json.JSONDecodeError):  # The response is a stream.
        post("/v1/elections/transfer", **request)


def is_reported(name: str) -> bool:
    return post("/v1/elections/leader", name=name)["term"].get("stopping", False)


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The tokens of all attempts to report a stop. The first two meet an outage."""
    tokens: list[int] = []
    original = Cluster.call

    async def call(cluster: Cluster, path: str, message: Any, **options: Any) -> Any:
        if "stopping_token" in message:
            tokens.append(message["stopping_token"])
            if len(tokens) <= 2:
                raise Unavailable("no leader")
        return await original(cluster, path, message, **options)

    monkeypatch.setattr(Cluster, "call", call)
    return tokens


def test_unheard_handover_stops_the_leader_but_keeps_its_term(db: Client, other: Client, name: str) -> None:
    heard = threading.Event()
    with db.lock(name) as held, db.election(name).lead() as term:
        transferring = background(transfer, other, name)
        assert term.lost.wait(PATIENCE) and term.remaining
        with pytest.raises(Lost, match="handover to other"):
            term.check()
        term.kv.put(name, "cleaned up")
        held.check()

        term.on_handover(lambda _: heard.set())
        assert heard.wait(PATIENCE)
        eventually(lambda: is_reported(name))
    transferring.result(PATIENCE)


def test_unheard_handover_is_final_after_a_failed_transfer(db: Client, other: Client, name: str) -> None:
    with db.election(name).lead() as term:
        transfer(other, name, deadline_s=2)
        eventually(lambda: term._acquisition._request_seen is None)
        assert term.lost.is_set() and term.remaining


def test_unheard_handover_cancels_a_task_whose_loop_stands_again(other: Client, name: str) -> None:
    async def main() -> None:
        async def lead(term: aio.Term) -> None:
            if term.epoch > 1:
                return election.stop()
            background(transfer, other, name)
            await asyncio.Event().wait()

        async with aio.Client() as db:
            election = db.election(name)
            await asyncio.wait_for(election.run(lead), PATIENCE)

    asyncio.run(main())
    assert not any(term.get("failed") for term in post("/v1/elections/history", name=name)["terms"])


def test_heard_handover_is_reported_without_stopping_the_leader(db: Client, other: Client, name: str) -> None:
    with db.election(name).lead() as term:
        term.on_handover(lambda _: None)
        transferring = background(transfer, other, name, 10 * PATIENCE)
        eventually(lambda: is_reported(name))
        term.check()
    transferring.result(PATIENCE)


@pytest.mark.parametrize("cause", ["stop", "close", "shutdown"])
def test_request_to_stop_is_reported_once_through_an_outage(
    db: Client, name: str, reports: list[int], cause: str
) -> None:
    election = db.election(name)
    tokens = []

    def lead(term: Term) -> None:
        tokens.append(term.token)
        {"stop": election.stop, "close": db.close, "shutdown": lambda: db.shutdown(60)}[cause]()
        eventually(lambda: is_reported(name))
        election.stop()
        term.kv.get(name)

    election.run(lead)
    assert reports == 3 * tokens


def test_resigned_and_lost_terms_are_not_reported(reports: list[int]) -> None:
    with FakeServer() as server, Client(server.endpoint) as db:
        with db.election("e").lead():
            pass
        with pytest.raises(Lost), db.election("e").lead():
            server.depose("e")
            db.kv.get("k")
    assert not reports
