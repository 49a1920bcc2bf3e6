"""Ranks that are functions. The conformance cases cover the settling period."""

import asyncio
import itertools
import threading
import time

import pytest
from support import PATIENCE, background, eventually, post, run_program

from tenure import Busy, Client, Refused, Unavailable, aio
from tenure._connection.cluster import Cluster
from tenure._recipes.rank import LiveRank
from tenure.testing import FakeServer

STAND = "/v1/elections/stand"
UPDATE = "/v1/elections/update-candidate"
#: A TTL with which no periodic reading is due during a test.
LONG_TTL = 3600


class Rank:
    """A rank function that returns or raises `value`, or waits for it if it is an event."""

    def __init__(self, value):
        self.value = value
        self.calls = 0

    def __call__(self):
        value = self.value
        self.calls += 1
        if isinstance(value, Exception):
            raise value
        if isinstance(value, threading.Event):
            value.wait()
            return 666
        return value

    def wait_for_readings(self, count):
        expected = self.calls + count
        eventually(lambda: self.calls >= expected)


@pytest.fixture
def term(other, name):
    """The term of another client, behind which candidates wait."""
    return other.election(name).lead(id="leader").stand()


@pytest.fixture
def quick(endpoints, monkeypatch):
    """A client that takes a reading every 0.1 s. Its TTL and time limits suit a busy machine."""
    read = LiveRank.read
    monkeypatch.setattr(LiveRank, "read", lambda live_rank, _timeout: read(live_rank, PATIENCE))
    monkeypatch.setattr("tenure._recipes.rank.interval_of", lambda _ttl: 0.1)
    with Client(endpoints) as db:
        yield db


@pytest.fixture
def requests(monkeypatch):
    """The path and message of every call."""
    recorded = []
    call = Cluster.call

    def record(cluster, path, message, **options):
        recorded.append((path, message))
        return call(cluster, path, message, **options)

    monkeypatch.setattr(Cluster, "call", record)
    return recorded


def stand(db, name, rank):
    return background(db.election(name).lead(id="n1", rank=rank).stand)


def wait_for_candidate(db, name, rank, ineligible=False):
    def states():
        return [(one.rank, one.ineligible) for one in db.election(name).candidates()]

    eventually(lambda: states() == [(rank, ineligible)])


def sent_to(path, requests):
    return [message for called, message in requests if called == path and message["candidate_id"] == "n1"]


def complaints(caplog):
    return [message for message in caplog.messages if "the rank function" in message]


def test_only_changes_are_sent(quick, name, term, requests):
    rank = Rank(5)
    stand(quick, name, rank)
    wait_for_candidate(quick, name, 5)
    rank.wait_for_readings(3)

    for value, expected in [(0, (0, False)), (None, (0, True)), (-7, (-7, False))]:
        rank.value = value
        wait_for_candidate(quick, name, *expected)
        rank.wait_for_readings(3)

    first = sent_to(STAND, requests)[0]
    assert (first["rank"], first["ineligible"], first["live_rank"]) == (5, False, True)
    updates = [(update.get("rank"), update["ineligible"]) for update in sent_to(UPDATE, requests)]
    assert updates == [(0, False), (None, True), (-7, False)]


@pytest.mark.parametrize("failure", [OSError("down"), StopIteration(), False, 1.5, "7", 2**63], ids=repr)
def test_failing_function_is_ineligible_and_logged_once_per_outage(quick, name, term, caplog, failure):
    rank = Rank(5)
    stand(quick, name, rank)

    for outages in (1, 2):
        rank.value = 5
        wait_for_candidate(quick, name, 5)
        rank.value = failure
        wait_for_candidate(quick, name, 5, ineligible=True)
        rank.wait_for_readings(2)

        assert len(complaints(caplog)) == outages
        assert "failed with" in complaints(caplog)[-1]


def test_wrong_type_reaches_standard_error_without_a_log(quick, name, term, monkeypatch, capfd):
    with monkeypatch.context() as patch:
        patch.setattr("logging.root.handlers", [])
        stand(quick, name, Rank("7"))
        eventually(lambda: "a rank must be a signed 64-bit integer" in capfd.readouterr().err)


def test_function_too_slow_for_the_settling_period_warns_once(quick, name, term, caplog):
    rank = Rank(5)

    def slow():
        time.sleep(0.7)
        return rank()

    def warnings():
        return [message for message in caplog.messages if "an outdated rank may decide" in message]

    post("/v1/elections/policy", name=name, set={"settle_s": 60})
    stand(quick, name, slow)
    rank.wait_for_readings(3)
    assert warnings() == []

    post("/v1/elections/policy", name=name, set={"settle_s": 1})
    eventually(warnings)
    rank.wait_for_readings(2)
    assert len(warnings()) == 1
    assert f"run `tenure policy election {name} --settle " in warnings()[0]


def test_hanging_function_is_not_called_again_and_its_late_result_is_discarded(
    endpoints, name, term, requests, caplog
):
    rank, returns = Rank(5), threading.Event()
    with Client(endpoints, ttl=6) as db:
        held = db.lock(name).acquire()
        stand(db, name, rank)
        wait_for_candidate(db, name, 5)
        rank.value = returns
        wait_for_candidate(db, name, 5, ineligible=True)

        # The lock shares the candidate's session, which only renewals keep alive for this long.
        calls = rank.calls
        assert not held.lost.wait(6)
        assert rank.calls == calls

        rank.value = 7
        returns.set()
        wait_for_candidate(db, name, 7)

    assert [update.get("rank") for update in sent_to(UPDATE, requests)] == [None, 7]
    assert complaints(caplog) == [
        f"ineligible in election {name}: the rank function has not returned after 2.0 s"
    ]


def test_hanging_function_delays_neither_a_wait_limit_nor_the_exit(endpoints, name):
    source = f"""
        import logging, sys, threading, tenure
        logging.basicConfig(level=logging.ERROR)
        election = tenure.Client(ttl={LONG_TTL}).election(sys.argv[1])
        try:
            election.lead(rank=threading.Event().wait, wait=0).stand()
        except tenure.Busy:
            sys.exit(0)
        sys.exit("a candidate without a rank was elected")
    """
    run_program(source, name)


def test_hanging_coroutine_is_cancelled_and_called_again(endpoints, name):
    calls = itertools.count()
    cancelled = []

    async def rank():
        if next(calls) == 0:
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.append(True)
        return 5

    async def main():
        async with aio.Client(endpoints, ttl=6) as db, db.election(name).lead(rank=rank, wait=PATIENCE):
            assert cancelled == [True]

    asyncio.run(main())
    assert post("/v1/elections/leader", name=name)["term"]["leader"]["rank"] == "5"


def test_blocking_client_keeps_a_coroutine_off_the_thread_of_its_renewals(db, name):
    async def rank():
        # The client refuses such a call from its own thread.
        return len(db.kv.list(name))

    with db.election(name).lead(rank=rank, wait=0) as term:
        assert term.epoch == 1


def test_vacancy_is_read_at_once_and_repeatedly_until_the_next_term(endpoints, other, name, term):
    rank = Rank(None)
    with Client(endpoints, ttl=LONG_TTL) as db:
        elected = stand(db, name, rank)
        wait_for_candidate(db, name, 0, ineligible=True)
        assert rank.calls == 1

        term.resign()
        rank.wait_for_readings(3)
        with other.election(name).lead(wait=PATIENCE):
            wait_until_calls_stop(rank)

        rank.value = 5
        assert elected.result(PATIENCE).epoch == 3


def wait_until_calls_stop(rank):
    def is_quiet():
        calls = rank.calls
        time.sleep(1.5)
        return rank.calls == calls

    eventually(is_quiet)


def test_readings_stop_with_the_election_or_the_candidacy(quick, name):
    elected, withdrawn = Rank(5), Rank(5)
    with quick.election(name).lead(rank=elected):
        with pytest.raises(Busy):
            background(quick.election(name).lead(rank=withdrawn, wait=1).stand).result(PATIENCE)

        wait_until_calls_stop(elected)
        wait_until_calls_stop(withdrawn)


def test_reading_is_sent_again_after_an_update_without_a_response(quick, name, term, monkeypatch):
    rank = Rank(5)
    call = Cluster.call
    updates = []

    async def lose_first_response(cluster, path, message, **options):
        response = await call(cluster, path, message, **options)
        if path == UPDATE:
            updates.append(message["rank"])
            if len(updates) == 1:
                raise Unavailable("the response was lost")
        return response

    monkeypatch.setattr(Cluster, "call", lose_first_response)
    stand(quick, name, rank)
    wait_for_candidate(quick, name, 5)
    rank.value = 6

    eventually(lambda: len(updates) == 2)
    rank.wait_for_readings(3)
    assert updates == [6, 6]


def test_readings_continue_if_the_election_cannot_be_observed(quick, name, term, monkeypatch, caplog):
    stream = Cluster.stream

    def refuse_observers(cluster, path, *arguments):
        if path == "/v1/elections/observe":
            raise Refused("permission denied", 7, "")
        return stream(cluster, path, *arguments)

    monkeypatch.setattr(Cluster, "stream", refuse_observers)
    rank = Rank(5)
    stand(quick, name, rank)
    eventually(lambda: "cannot observe election" in caplog.text)

    rank.value = 6
    wait_for_candidate(quick, name, 6)


def test_candidacy_after_a_lost_session_starts_with_a_new_reading(quick, name, term, requests):
    rank = Rank(5)
    election = quick.election(name)
    running = background(lambda: election.run(lambda _: None, id="n1", rank=rank))
    wait_for_candidate(quick, name, 5)
    rank.value = 6
    wait_for_candidate(quick, name, 6)

    lost = sent_to(STAND, requests)[0]["session_id"]
    post("/v3/lease/revoke", ID=lost)
    eventually(lambda: sent_to(STAND, requests)[-1]["session_id"] != lost)
    assert sent_to(STAND, requests)[-1]["rank"] == 6
    wait_for_candidate(quick, name, 6)

    rank.value = 7
    wait_for_candidate(quick, name, 7)
    before, after = sent_to(UPDATE, requests)
    assert before["seq"] < after["seq"]

    election.stop()
    running.result(PATIENCE)


def test_fake_server_elects_by_live_ranks():
    with FakeServer() as server, Client(server.endpoint) as db:
        rank = Rank(None)
        elected = stand(db, "e", rank)
        wait_for_candidate(db, "e", 0, ineligible=True)
        with db.election("e").lead(rank=-1, wait=0) as term:
            assert term.epoch == 1

        rank.value = 5
        assert elected.result(PATIENCE).epoch == 2
