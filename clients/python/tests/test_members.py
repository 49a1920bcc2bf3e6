"""The choice of a member: clients/conformance/members.json, and scripted members."""

import asyncio
import contextlib
import json
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import AsyncMock

import pytest
from support import PATIENCE, Proxy, background, eventually, shared

from tenure import Client, OutcomeUnknown, _clock, aio
from tenure._connection.patience import Patience, awake
from tenure._connection.silence import Pace
from tenure._connection.survey import choose
from tenure._loop import call, run

VECTORS = shared("members.json")
PROBE = "/v1/members/probe"
READ = "/v3/kv/range"
WRITE = "/v3/kv/put"
WATCH = "/v3/watch"
GRANT = "/v3/lease/grant"
NO_LEADER = (503, {"code": 14, "message": "etcdserver: no leader"})
#: A distance from the leader, in microseconds, that no delay of a busy machine outweighs.
FAR = 10_000_000


class Scripted:
    """A member whose keys all have its number as their revision."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.term = 1
        self.probed: dict[str, object] = {"ready": True}
        #: Prefixes of the paths whose responses are held back.
        self.hold: str | tuple[str, ...] = ()
        self.errors: dict[str, tuple[int, object]] = {}
        self.counts: Counter[str] = Counter()
        self.heads: dict[str, str] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._server = run(asyncio.start_server(self._accept, "127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def close(self) -> None:
        call(self._server.close)
        call(lambda: [task.cancel() for task in self._tasks])

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.append(asyncio.ensure_future(self._serve(reader, writer)))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
                await reader.readexactly(int(head.split("Content-Length:")[1].split()[0]))
                path = head.split()[1]
                self.heads[path] = head
                self.counts[path] += 1

                # Slow enough to start a survey.
                await asyncio.sleep(0.006)
                while path.startswith(self.hold):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                writer.write(self._respond(path))

    def _respond(self, path: str) -> bytes:
        if path == WATCH:
            return b"HTTP/1.1 200 OK\r\n\r\n"
        header = {"cluster_id": 10, "revision": self.number, "raft_term": self.term}
        success = {"header": header, "kvs": [{"mod_revision": self.number}], "token": "t", "TTL": 600}
        status, message = self.errors.get(path, (200, self.probed if path == PROBE else success))
        body = json.dumps(message)
        return f"HTTP/1.1 {status} Any\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


@pytest.fixture(autouse=True)
def no_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave probes as the only way to notice silence."""
    monkeypatch.setattr("tenure._connection.cluster.ATTEMPT_TIMEOUT", 10 * PATIENCE)


@pytest.fixture
def members() -> Iterator[list[Scripted]]:
    with contextlib.ExitStack() as cleanup:
        yield [cleanup.enter_context(contextlib.closing(Scripted(number))) for number in range(3)]


def connect(members: list[Scripted], **options: Any) -> Client:
    return Client([member.endpoint for member in members], timeout=10 * PATIENCE, **options)


def promptly(function: Callable[..., Any], *arguments: object) -> Any:
    return background(function, *arguments).result(PATIENCE)


def serving(db: Client) -> int:
    """Return the number of the member that answers a read."""
    return int(promptly(db.kv.get, "k").revision)


def elect(members: list[Scripted], leader: int) -> None:
    for member in members:
        member.probed["leader_round_trip_us"] = 0 if member.number == leader else FAR
        member.term += 1


@pytest.mark.parametrize("case", VECTORS["patience"], ids=lambda case: case["name"])
def test_patience_follows_the_vectors(case: dict[str, Any]) -> None:
    pace = Pace()
    for duration in case["calls_ms"]:
        pace.record(duration / 1000)
    assert pace.patience * 1000 == pytest.approx(case["patience_ms"])


@pytest.mark.parametrize("case", VECTORS["moves"], ids=lambda case: case["name"])
def test_moves_follow_the_vectors(case: dict[str, Any]) -> None:
    others = [math.inf if cost is None else cost / 1000 for cost in case["others_ms"]]
    assert choose(case["own_ms"] / 1000, others) == case["to"]


@pytest.mark.parametrize("errors", [{}, {PROBE: (404, "Not Found")}], ids=["current", "without probes"])
def test_reads_and_watches_leave_a_silent_member(members: list[Scripted], errors: dict[str, Any]) -> None:
    members[1].errors = {PROBE: (400, {"code": 9, "message": "a learner"})}
    members[2].errors = errors
    with connect(members, user="app:example", ordered_endpoints=True) as db:
        changes = db.kv.watch("k")
        eventually(lambda: members[0].counts[WATCH])
        members[0].hold = "/"

        assert serving(db) == 2
        eventually(lambda: members[2].counts[WATCH])
        changes.close()
    assert "Cluster-Id: a\r\n" in members[2].heads[PROBE]
    assert "Authorization" not in members[2].heads[PROBE]


def test_time_after_the_patience_counts_toward_a_timeout() -> None:
    async def main() -> None:
        with Patience(0) as overdue:
            await overdue.wait()
            await asyncio.sleep(0.2)
            before_exit = awake()
        assert awake() >= before_exit

    asyncio.run(main())


def test_a_write_that_was_sent_is_not_repeated(members: list[Scripted]) -> None:
    members[0].hold = "/"
    with connect(members[:2]) as db:
        writing = background(db.kv.put, "k", "v")
        eventually(lambda: db.state == "suspended")
        assert serving(db) == 1

        members[0].hold = ()
        assert writing.result(PATIENCE) == 0
    assert [member.counts[WRITE] for member in members] == [1, 0, 0]


def test_a_write_that_waits_for_its_login_moves(members: list[Scripted]) -> None:
    members[0].hold = "/"
    with connect(members[:2], user="app:example") as db:
        assert promptly(db.kv.put, "k", "v") == 1
    assert [member.counts[WRITE] for member in members] == [0, 1, 0]


@pytest.mark.parametrize("winner", [0, 1])
def test_a_deadline_counts_from_the_attempt_that_succeeded(members: list[Scripted], winner: int) -> None:
    members[0].hold = members[1].hold = "/"

    async def main() -> None:
        async with aio.Client([member.endpoint for member in members[:2]], timeout=PATIENCE) as db:
            granting = asyncio.ensure_future(db.lease(600))
            await asyncio.to_thread(eventually, lambda: members[0].counts[GRANT])
            between = _clock.now()
            members[1].hold = GRANT
            await asyncio.to_thread(eventually, lambda: members[1].counts[GRANT])

            members[winner].hold = ()
            assert ((await granting).deadline.sent > between) == bool(winner)

    asyncio.run(main())


def test_an_election_does_not_lead_back_to_the_silent_leader(
    members: list[Scripted], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._connection.members._AVOID_SILENT", PATIENCE)
    members[0].hold = "/"
    members[1].errors[READ] = members[2].errors[READ] = NO_LEADER
    with connect(members) as db:
        reading = background(serving, db)
        eventually(lambda: members[1].counts[READ] > 1)
        members[2].errors.clear()
        assert reading.result(PATIENCE) == 2
    assert members[0].counts[READ] == 1


def test_slow_calls_share_a_probe_and_are_not_repeated(members: list[Scripted]) -> None:
    members[0].hold = READ
    with connect(members, ordered_endpoints=True) as db:
        reads = [background(serving, db) for _ in range(20)]
        eventually(lambda: members[0].counts[PROBE])
        # Twice the time after which a silent member would have been left.
        time.sleep(0.5)
        members[0].hold = ()
        assert {read.result(PATIENCE) for read in reads} == {0}
    assert [member.counts[READ] for member in members] == [20, 0, 0]
    assert members[0].counts[PROBE] < 5


def test_a_blocked_loop_is_no_silence(members: list[Scripted]) -> None:
    async def main() -> None:
        async with aio.Client([member.endpoint for member in members]) as db:
            await db.kv.get("k")
            reading = asyncio.ensure_future(db.kv.get("k"))
            while not reading.done():
                await asyncio.sleep(0)
                time.sleep(0.3)  # noqa: ASYNC251

    asyncio.run(main())
    assert [member.counts[READ] for member in members] == [2, 0, 0]
    assert not any(member.counts for member in members[1:])


def test_closing_ends_probes_and_copies(members: list[Scripted]) -> None:
    members[0].hold = members[2].hold = "/"
    members[1].hold = READ

    async def main() -> None:
        async with aio.Client([member.endpoint for member in members], timeout=PATIENCE) as db:
            reading = asyncio.ensure_future(db.kv.get("k"))
            await asyncio.to_thread(eventually, lambda: members[1].counts[READ])
        with pytest.raises(OutcomeUnknown):
            await reading
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(main())


def test_the_client_follows_the_leader_without_an_outage(members: list[Scripted]) -> None:
    states: list[str] = []
    with connect(members) as db:
        db.on_state(states.append)
        changes = db.kv.watch("k")
        for leader in members[2], members[1]:
            elect(members, leader.number)
            eventually(lambda leader=leader: serving(db) == leader.number and leader.counts[WATCH])
            assert {serving(db) for _ in range(10)} == {leader.number}
        changes.close()
        assert states == ["connected"]


def test_a_survey_is_repeated_soon_if_the_member_is_not_ready(members: list[Scripted]) -> None:
    elect(members, 1)
    members[0].probed["ready"] = False
    with connect(members) as db:
        eventually(lambda: serving(db) == 0 and members[0].counts[PROBE])
        assert {serving(db) for _ in range(10)} == {0}
        members[0].probed["ready"] = True
        eventually(lambda: serving(db) == 1)


def test_the_fourth_call_starts_the_first_survey(
    members: list[Scripted], monkeypatch: pytest.MonkeyPatch
) -> None:
    survey = AsyncMock()
    monkeypatch.setattr("tenure._connection.survey.Surveyor._survey", survey)
    with connect(members) as db:
        for expected in (0, 0, 0, 1):
            serving(db)
            assert call(lambda: survey.call_count) == expected


def test_the_client_stays_among_equal_members(members: list[Scripted]) -> None:
    elect(members, -1)
    with connect(members) as db:
        eventually(lambda: serving(db) == 0 and members[2].counts[PROBE] == 3)
        assert {serving(db) for _ in range(20)} == {0}
    assert members[2].counts[PROBE] == 3


@pytest.mark.parametrize(("count", "is_ordered"), [(3, True), (1, False)])
def test_ordered_or_single_endpoints_get_no_survey(
    members: list[Scripted], count: int, is_ordered: bool
) -> None:
    elect(members, 1)
    with connect(members[:count], ordered_endpoints=is_ordered) as db:
        assert {serving(db) for _ in range(20)} == {0}
    # One probe asks which clusters this one replaces.
    assert members[0].counts[PROBE] <= 1
    assert not any(member.counts[PROBE] for member in members[1:])


@pytest.mark.parametrize("first_wait", [0, 10 * PATIENCE], ids=["for a report", "in a call"])
def test_a_waiter_keeps_its_place_when_it_leaves_a_silent_member(
    proxy: Proxy, endpoints: str, other: Client, name: str, first_wait: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._recipes.lock._FIRST_WAIT", first_wait)
    monkeypatch.setattr("tenure._holder.holder._SILENCE_MAX", 10 * PATIENCE)
    monkeypatch.setattr("tenure._holder.acquisition._REPEAT_AFTER", 10 * PATIENCE)
    monkeypatch.setattr("tenure._connection.silence._WAITING_FACTOR", 2)
    held = other.lock(name).acquire()
    listed = [proxy.endpoint, *endpoints.split(",")]
    with Client(listed, ttl=600, timeout=10 * PATIENCE, ordered_endpoints=True) as db:
        first = background(db.lock(name).acquire)
        eventually(lambda: other.lock(name).inspect().waiters)
        second = background(other.lock(name).acquire)
        eventually(lambda: len(other.lock(name).inspect().waiters) == 2)

        proxy.hold_responses = "/"
        held.release()
        granted = first.result(PATIENCE)
        granted.release()
    assert second.result(PATIENCE).token > granted.token
