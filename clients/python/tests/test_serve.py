"""Jobs whose schedule the cluster stores."""

import asyncio
import contextlib
import json
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from support import PATIENCE, Member, background, eventually, is_free, post

from tenure import Client, Closed, Refused, Run, _clock, aio
from tenure.testing import FakeServer

EVERY_SECOND = "* * * * * *"
#: Has no slot during a test, but for one minute in four years.
RARELY = "0 0 29 2 *"

Work = Callable[[Any, Run], object]


class Serving:
    """A call of `serve` by a new client, in another thread."""

    def __init__(
        self, is_async: bool, endpoints: str, name: str, work: Work, user: str, **schedule: Any
    ) -> None:
        self._loop: Future[asyncio.AbstractEventLoop] = Future()
        self._is_async = is_async
        self.db: Any = (aio.Client if is_async else Client)(endpoints, user=user)

        async def job(held: aio.Locked, run: Run) -> None:
            await held.to_thread(work, held, run)

        async def with_asyncio() -> None:
            self._loop.set_result(asyncio.get_running_loop())
            async with self.db:
                await self.db.lock(name).serve(job, **schedule)

        def blocking() -> None:
            with self.db:
                self.db.lock(name).serve(work, **schedule)

        self.ended = background(lambda: asyncio.run(with_asyncio()) if is_async else blocking())

    def end(self, method: str, *args: object) -> None:
        """Start a call of the client's `shutdown` or `close`."""
        if self._is_async:
            loop = self._loop.result(PATIENCE)
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(lambda: loop.create_task(getattr(self.db, method)(*args)))
        else:
            background(getattr(self.db, method), *args)


Serve = Callable[..., Serving]


@pytest.fixture(params=["blocking", "asyncio"])
def serve(request: pytest.FixtureRequest) -> Iterator[Serve]:
    calls: list[Serving] = []

    def start(endpoints: str, name: str, work: Work = nothing, user: str = "", **schedule: Any) -> Serving:
        schedule = {"cron": EVERY_SECOND, **schedule}
        calls.append(Serving(request.param == "asyncio", endpoints, name, work, user, **schedule))
        return calls[-1]

    yield start
    for call in calls:
        call.end("shutdown", 0)
        call.ended.exception(PATIENCE)


def nothing(_held: object, _run: Run) -> None:
    pass


def schedule_of(name: str, endpoint: str | None = None) -> dict[str, Any]:
    return post("/v1/jobs/inspect", endpoint, name=name).get("schedule", {})


def wait_for_runners(name: str, count: int) -> None:
    eventually(lambda: int(schedule_of(name).get("runner_count", 0)) == count)


def control(action: str, name: str, **request: object) -> None:
    post(
        f"/v1/jobs/{action}", name=name, condition={"version": schedule_of(name).get("version", 0)}, **request
    )


def test_two_runners_never_start_a_slot_twice(serve: Serve, endpoints: str, name: str) -> None:
    slots: list[int] = []
    for _ in range(2):
        serve(endpoints, name, lambda _, run: slots.append(run.slot))
    wait_for_runners(name, 2)

    before = len(slots)
    eventually(lambda: len(slots) >= before + 3)
    seen = slots.copy()
    assert seen == sorted(set(seen))


def test_runner_continues_after_a_failure_and_a_lost_lock(
    serve: Serve, endpoints: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    runs: list[Run] = []

    def work(held: Any, run: Run) -> None:
        runs.append(run)
        if len(runs) == 1:
            # The same error from a start would end the runner.
            raise Refused("denied by another service", 7)
        if len(runs) == 2:
            holder = post("/v1/locks/inspect", name=name)["holders"][0]
            grant = {field: holder[field] for field in ("session_id", "owner_id", "token")}
            post("/v1/locks/break", name=name, reason="by the test", skip_delay=True, **grant)
            eventually(lambda: held.lost)

    serve(endpoints, name, work)
    eventually(lambda: len(runs) >= 3)
    assert [run.follows_failure for run in runs[:3]] == [False, True, True]
    assert "denied by another service" in caplog.text


def test_runner_outlasts_an_outage_at_its_start_and_a_restart(
    member: Member, serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    slots: list[int] = []
    serve(member.endpoint, "job", lambda _, run: slots.append(run.slot))
    eventually(lambda: "cannot wait for the slots of job job" in caplog.text)
    member.start()
    eventually(lambda: slots)

    member.kill()
    killed = time.time()
    member.start()
    eventually(lambda: slots[-1] > killed)


def test_invalid_expression_ends_the_runner(serve: Serve, endpoints: str, name: str) -> None:
    with pytest.raises(Refused, match="61"):
        serve(endpoints, name, cron="61 * * * *").ended.result(PATIENCE)


def test_refused_login_or_permission_ends_the_runner(member: Member, serve: Serve) -> None:
    member.start("--bcrypt-cost=4")
    for user in ("root", "guest"):
        post("/v3/auth/user/add", member.endpoint, name=user, password="example")
    post("/v3/auth/user/grant", member.endpoint, user="root", role="root")
    post("/v3/auth/enable", member.endpoint)

    for user in ("", "guest:wrong", "guest:example"):
        with pytest.raises(Refused):
            serve(member.endpoint, "job", user=user).ended.result(PATIENCE)


def test_shutdown_closes_the_stream_and_lets_the_run_finish(
    serve: Serve, endpoints: str, db: Client, name: str
) -> None:
    started = threading.Event()
    may_return = threading.Event()
    serving = serve(endpoints, name, lambda *_: (started.set(), may_return.wait(2 * PATIENCE)))
    assert started.wait(PATIENCE)

    serving.end("shutdown", math.inf)
    wait_for_runners(name, 0)
    assert not serving.ended.done()

    may_return.set()
    assert serving.ended.result(PATIENCE) is None
    assert db.lock(name).last_run().state == "succeeded"


def test_close_ends_a_waiting_runner(serve: Serve, endpoints: str, name: str) -> None:
    serving = serve(endpoints, name, cron=RARELY)
    wait_for_runners(name, 1)

    serving.end("close")
    assert serving.ended.result(PATIENCE) is None
    wait_for_runners(name, 0)


def test_serve_is_refused_after_a_shutdown(db: Client, name: str) -> None:
    db.shutdown(0)
    with pytest.raises(Closed):
        db.lock(name).serve(nothing, cron=RARELY)


def test_only_its_own_cancellation_ends_the_runner(endpoints: str, db: Client, name: str) -> None:
    async def main() -> None:
        runs: list[Run] = []
        repeated = asyncio.Event()

        async def work(_held: aio.Locked, run: Run) -> None:
            runs.append(run)
            if len(runs) == 1:
                raise asyncio.CancelledError
            repeated.set()
            await asyncio.Event().wait()

        async with aio.Client(endpoints) as client:
            serving = asyncio.create_task(client.lock(name).serve(work, cron=EVERY_SECOND))
            await asyncio.wait_for(repeated.wait(), PATIENCE)
            serving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await serving
            await asyncio.to_thread(wait_for_runners, name, 0)

    asyncio.run(main())
    assert db.lock(name).last_run().state == "failed"
    assert is_free(db, name)


def test_trigger_gives_a_manual_run(serve: Serve, endpoints: str, name: str) -> None:
    runs: list[Run] = []
    options = {"cron": RARELY, "time_zone": "Asia/Tokyo", "start_within": 90, "retries": 2}
    serve(endpoints, name, lambda _, run: runs.append(run), **options)
    wait_for_runners(name, 1)
    stored = {"cron": RARELY, "time_zone": "Asia/Tokyo", "start_within_s": "90", "retries": 2}
    assert schedule_of(name)["schedule"] == stored

    control("trigger", name)
    eventually(lambda: runs)
    assert (runs[0].manual, runs[0].cron) == (True, RARELY)


def test_many_runners_leave_connections_for_locks(endpoints: str, name: str) -> None:
    async def main() -> None:
        async with aio.Client(endpoints) as db, asyncio.TaskGroup() as group:
            names = [f"{name}/{index}" for index in range(80)]
            for one in names:
                group.create_task(db.lock(one).serve(nothing, cron=RARELY))
            for one in names:
                await asyncio.to_thread(wait_for_runners, one, 1)

            async with db.lock(name, wait=PATIENCE):
                pass
            await db.shutdown(0)

    asyncio.run(main())


def test_each_opening_has_the_clock_and_the_latest_cluster(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    header = {"header": {"cluster_id": "7"}}
    replies: list[list[dict[str, Any]] | None] = [
        [{"declared_in": "7", "warning": "look at this"}, {"last": True}],
        # The stream breaks.
        [{}],
        # A member of version 0.8.0 responds.
        None,
    ]
    requests: queue.Queue[dict[str, Any]] = queue.Queue()
    openings = 0

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            nonlocal openings
            request = json.loads(self.rfile.read(int(self.headers["content-length"])))
            reply = None
            if self.path == "/v1/jobs/serve":
                openings += 1
                requests.put(request)
                reply = replies.pop(0) if replies else None

            body = "".join(json.dumps({"result": header | one}) + "\n" for one in reply or [])
            body = body or "Not Found\n"
            self.send_response(200 if reply else 404)
            self.send_header("transfer-encoding", "chunked")
            self.end_headers()
            self.wfile.write(f"{len(body):x}\r\n{body}\r\n0\r\n\r\n".encode())

    monkeypatch.setattr(_clock, "wall_ms", lambda: openings)
    monkeypatch.setattr("tenure._recipes.runner._REFUSAL_PAUSE", 0.1)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        background(server.serve_forever)
        serve(f"127.0.0.1:{server.server_port}", "job")
        seen = [requests.get(timeout=PATIENCE) for _ in range(4)]
        server.shutdown()

    assert [(one["unix_ms"], one.get("declared_in")) for one in seen] == [
        (0, None),
        (1, "7"),
        (2, "7"),
        (3, "7"),
    ]
    assert "look at this" in caplog.text
    assert "a version after 0.8.0" in caplog.text


def test_once_with_an_expression_runs_and_then_skips(db: Client, name: str) -> None:
    first, second = (db.lock(name).once(nothing, cron="@yearly") for _ in range(2))
    assert (first.ran, first.run.cron, first.run.manual) == (True, "@yearly", False)
    assert second.ran == (second.run.slot > first.run.slot)


def test_once_skips_a_paused_job_that_has_never_run(
    serve: Serve, endpoints: str, db: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    serve(endpoints, name, cron=RARELY)
    wait_for_runners(name, 1)
    control("pause", name, paused=True)

    result = db.lock(name).once(nothing, cron=RARELY)
    assert (result.ran, result.run.slot) == (False, 0)
    assert "paused" in caplog.text


@pytest.mark.parametrize("trigger", [{"per": 3600}, {"cron": "@yearly"}, {"slot": 1_577_836_800}], ids=str)
def test_once_without_a_limit_outlasts_an_outage(member: Member, trigger: dict[str, Any]) -> None:
    with Client(member.endpoint, timeout=2) as db:
        result = background(lambda: db.lock("job").once(nothing, **trigger))
        # The outage lasts for the timeouts of several calls.
        with pytest.raises(TimeoutError):
            result.result(5)

        member.start()
        assert result.result(PATIENCE).ran


def test_fake_server_runs_a_served_job_for_each_trigger(serve: Serve) -> None:
    runs: list[Run] = []
    with FakeServer() as server, Client(server.endpoint) as db:
        server.trigger("job")
        serving = serve(server.endpoint, "job", lambda _, run: runs.append(run), cron="@daily")
        server.trigger("job")
        eventually(lambda: len(runs) == 2)
        with pytest.raises(Refused, match="use TestServer"):
            db.lock("other").once(nothing, cron="@daily")

        serving.end("shutdown", math.inf)
        serving.ended.result(PATIENCE)
        assert db.lock("job").last_run().state == "succeeded"
    assert [(run.manual, run.cron, run.attempt) for run in runs] == [(True, "@daily", 1)] * 2
