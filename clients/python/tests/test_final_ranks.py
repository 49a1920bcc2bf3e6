"""Final ranks, in elections with a quorum."""

import asyncio
import threading
import time
from concurrent.futures import Future
from typing import Any

import pytest
from support import PATIENCE, background, eventually, post

from tenure import Client, Term, Unavailable, aio
from tenure._connection.cluster import Cluster


class Replica:
    """A replica that counts its ordinary readings, and records the epochs of its final ones."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.readings = 0
        self.ended_epochs: list[int] = []
        self.may_detach = threading.Event()
        self.may_detach.set()

    def position(self) -> int:
        self.readings += 1
        return self.rank

    def detach(self, ended_epoch: int) -> int:
        self.ended_epochs.append(ended_epoch)
        self.may_detach.wait()
        return self.rank

    def stand(self, db: Client, name: str, id: str = "a") -> Future[Term]:
        return background(db.election(name).lead(id=id, rank=self.position, final_rank=self.detach).stand)

    def wait_for_readings(self, count: int) -> None:
        expected = self.readings + count
        eventually(lambda: self.readings >= expected)


@pytest.fixture(autouse=True)
def quick_readings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._recipes.rank._VACANT_INTERVAL", 0.05)


def set_quorum(name: str, quorum: int) -> None:
    post("/v1/elections/policy", name=name, set={"quorum": quorum, "replicas": {"ids": ["a", "b", "c"]}})


def reported_ranks(name: str) -> list[int]:
    candidates = post("/v1/elections/leader", name=name, detail=True).get("candidates", [])
    return [int(one["rank"]) for one in candidates if "report" in one]


def test_greatest_final_rank_wins_each_vacancy(db: Client, name: str) -> None:
    set_quorum(name, 2)
    behind = Replica(5)
    second = behind.stand(db, name)
    eventually(lambda: reported_ranks(name) == [5])
    behind.wait_for_readings(3)

    Replica(9).stand(db, name, "b").result(PATIENCE).resign()
    # Without a final function, the ordinary one reports.
    background(db.election(name).lead(id="c", rank=lambda: 1).stand)

    assert second.result(PATIENCE).epoch == 2
    assert behind.ended_epochs == [0, 1]


def test_changed_rank_needs_a_new_final_reading(db: Client, name: str) -> None:
    set_quorum(name, 2)
    replica = Replica(5)
    replica.stand(db, name)
    eventually(lambda: reported_ranks(name) == [5])

    replica.may_detach.clear()
    replica.rank = 6
    eventually(lambda: replica.ended_epochs == [0, 0])
    assert reported_ranks(name) == []

    replica.may_detach.set()
    eventually(lambda: reported_ranks(name) == [6])


@pytest.mark.parametrize("lost", ["/v1/elections/update-candidate", "/v1/elections/leader"])
def test_report_outlasts_failed_calls(
    db: Client, name: str, lost: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage = [Unavailable("no leader")] * 2
    call = Cluster.call

    def fail_twice(cluster: Cluster, path: str, message: Any, **options: Any) -> Any:
        if path == lost and outage:
            raise outage.pop()
        return call(cluster, path, message, **options)

    monkeypatch.setattr(Cluster, "call", fail_twice)
    set_quorum(name, 1)
    replica = Replica(5)

    assert replica.stand(db, name).result(PATIENCE).epoch == 1
    assert (replica.ended_epochs, outage) == ([0], [])


def test_overdue_final_reading_is_discarded_and_runs_alone(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure._recipes.rank.FINAL_READING_MAX", 0.5)
    set_quorum(name, 1)
    replica = Replica(5)
    replica.may_detach.clear()
    elected = replica.stand(db, name)

    eventually(lambda: [one.ineligible for one in db.election(name).candidates()] == [True])
    assert "the final rank function has not returned" in caplog.text
    assert (replica.readings, replica.ended_epochs) == (1, [0])

    replica.may_detach.set()
    elected.result(PATIENCE)
    assert len(replica.ended_epochs) > 1


@pytest.mark.parametrize("is_async", [False, True])
def test_final_coroutine_is_called_until_it_gives_a_rank(db: Client, name: str, is_async: bool) -> None:
    results = [None, "invalid", 7]

    async def detach(_ended_epoch: int) -> Any:
        return results.pop(0)

    async def main() -> None:
        async with aio.Client() as client:
            await client.election(name).lead(**candidate).stand()

    set_quorum(name, 1)
    candidate = {"id": "a", "rank": lambda: 1 if results else 7, "final_rank": detach, "wait": PATIENCE}
    asyncio.run(main()) if is_async else db.election(name).lead(**candidate).stand()

    assert post("/v1/elections/leader", name=name)["term"]["leader"]["rank"] == "7"


def test_election_without_a_quorum_takes_no_final_reading(db: Client, name: str) -> None:
    post("/v1/elections/policy", name=name, set={"required_labels": {"never": "elected"}})
    replica = Replica(5)
    replica.stand(db, name)

    replica.wait_for_readings(4)
    assert replica.ended_epochs == []


def test_slow_function_causes_no_warning(db: Client, name: str, caplog: pytest.LogCaptureFixture) -> None:
    replica = Replica(5)

    def slow() -> int:
        time.sleep(0.6)
        return replica.position()

    post("/v1/elections/policy", name=name, set={"replicas": {"ids": ["a", "b"]}, "settle_s": 1})
    background(db.election(name).lead(id="a", rank=slow, final_rank=replica.detach).stand)

    replica.wait_for_readings(4)
    assert "an outdated rank may decide" not in caplog.text


def test_final_rank_needs_a_rank_function(db: Client) -> None:
    with pytest.raises(TypeError, match="final_rank and rank must both be functions"):
        db.election("e").lead(rank=5, final_rank=Replica(5).detach)


def test_candidate_without_an_id_is_told_that_it_needs_one(
    db: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    post("/v1/elections/policy", name=name, set={"replicas": {"ids": ["a", "b", "c"]}})
    background(db.election(name).lead(rank=lambda: 1, final_rank=lambda _: 1).stand)

    eventually(lambda: "not in the list of replicas" in caplog.text)
    assert "count twice for the quorum" in caplog.text
