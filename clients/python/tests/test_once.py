"""Jobs that run once per period."""

import asyncio
import contextlib
import contextvars
import functools
import math
import os
import signal
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import pytest
from support import PATIENCE, Member, Proxy, background, eventually, is_free, post

from tenure import (
    Busy,
    Client,
    Closed,
    Error,
    Locked,
    Lost,
    OnceResult,
    OutcomeUnknown,
    Refused,
    Run,
    Stale,
    _clock,
    aio,
)
from tenure._connection.cluster import Cluster
from tenure._connection.responses import Message
from tenure.testing import FakeServer

HOUR = 3600
#: In the past, so the server's clock allows it and no test crosses the end of a period.
SLOT = 1_577_836_800

#: The wall clock of the calling thread, and of the work that it hands to the client.
clock: contextvars.ContextVar[float | None] = contextvars.ContextVar("clock", default=None)

Once = Callable[..., OnceResult[Any]]
Send = Callable[[], Awaitable[Message]]


@pytest.fixture(autouse=True)
def settable_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    wall = _clock.wall
    monkeypatch.setattr(_clock, "wall", lambda: clock.get() or wall())


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


@pytest.fixture
def fake(server: FakeServer) -> Iterator[Client]:
    with Client(server.endpoint, ttl=600) as fake:
        yield fake


@pytest.fixture(params=["blocking", "asyncio"])
def once(request: pytest.FixtureRequest) -> Once:
    """Calls `once` with a new client, whose wall clock shows the time `at`."""

    def call(
        endpoints: str,
        name: str,
        function: Callable[[Any, Run], object] = nothing,
        *,
        at: float | None = SLOT + 60,
        wait: float | None = None,
        user: str = "",
        **settings: Any,
    ) -> OnceResult[Any]:
        settings = {"per": HOUR, **settings}

        async def job(held: aio.Locked, run: Run) -> object:
            return function(held, run)

        async def with_asyncio() -> OnceResult[Any]:
            async with aio.Client(endpoints, user=user, ttl=600) as db:
                return await db.lock(name, wait=wait).once(job, **settings)

        def with_clock() -> OnceResult[Any]:
            clock.set(at)
            if request.param == "asyncio":
                return asyncio.run(with_asyncio())
            with Client(endpoints, user=user, ttl=600) as db:
                return db.lock(name, wait=wait).once(function, **settings)

        return contextvars.Context().run(with_clock)

    return call


def nothing(_held: object, _run: Run) -> None:
    pass


def raising(error: BaseException) -> Callable[[object, Run], None]:
    def job(_held: object, _run: Run) -> None:
        raise error

    return job


def last_run(db: Client, name: str) -> Run:
    run = db.lock(name).last_run()
    assert run is not None
    return run


def elsewhere(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function outside the caller's event loop and blocks."""
    return background(functools.partial(function, *args, **kwargs)).result(PATIENCE)


def intercept(
    monkeypatch: pytest.MonkeyPatch, handle: Callable[[str, Message, Send], Awaitable[Message]]
) -> None:
    """Pass the calls of all clients through `handle`."""
    original = Cluster.call

    async def call(cluster: Cluster, path: str, message: Message, **options: Any) -> Message:
        return await handle(path, message, lambda: original(cluster, path, message, **options))

    monkeypatch.setattr(Cluster, "call", call)


def is_write(path: str) -> bool:
    return path in ("/v1/jobs/start", "/v1/jobs/finish")


def record_start(name: str, token: int, slot: int = SLOT) -> None:
    post("/v1/jobs/start", name=name, token=token, trigger={"slot": slot})


def is_poll() -> bool:
    """Return whether the running task polls the record during the wait for the lock."""
    return "Job._poll" in repr(asyncio.current_task())


def test_each_period_runs_once(once: Once, endpoints: str, db: Client, name: str) -> None:
    assert db.lock(name).last_run() is None
    first = once(endpoints, name, lambda held, run: (held.token, run.state))
    assert (first.ran, first.value) == (True, (first.run.token, "started"))
    assert (first.run.slot, first.run.state, first.run.pid) == (SLOT, "succeeded", os.getpid())
    assert once(endpoints, name, at=SLOT + HOUR - 3) == OnceResult(False, first.run)

    second = once(endpoints, name, at=SLOT + HOUR)
    assert (second.ran, second.run.attempt) == (True, 1)
    assert once(endpoints, name, retry=True) == OnceResult(False, second.run)

    # Slots of other periods are compared as times.
    assert not once(endpoints, name, at=SLOT + 5 * HOUR, per=24 * HOUR).ran
    monthly = once(endpoints, name, per=None, slot=datetime(2020, 2, 1, tzinfo=UTC))
    assert (monthly.ran, monthly.run.slot, monthly.run.period_s) == (True, SLOT + 31 * 24 * HOUR, 0)


def test_periods_follow_the_clock_of_the_fake_server(server: FakeServer, fake: Client) -> None:
    for _ in range(3):
        assert fake.lock("job").once(nothing, per=HOUR).ran
        server.advance(HOUR)


@pytest.mark.parametrize("options", [{"of": 2}, {"permits": 2, "of": 4}])
def test_shared_semaphore_is_refused(fake: Client, options) -> None:
    with pytest.raises(ValueError, match="shared cannot be combined"):
        fake.lock("job", shared=True, **options)


def test_invalid_settings_are_refused_before_any_request(fake: Client) -> None:
    for per in (0, -1, 0.5, 1.5, math.nan, math.inf):
        with pytest.raises(ValueError, match="whole number of seconds"):
            fake.lock("job").once(nothing, per=per)
    for slot in (None, -1, math.nan, time.time() * 1000, datetime(2020, 1, 1)):
        with pytest.raises(ValueError, match="slot"):
            fake.lock("job").once(nothing, slot=slot)
    for lock in (fake.lock("job", shared=True), fake.lock("job", of=2), fake.lock(["a", "b"]), fake.lock([])):
        with pytest.raises(ValueError, match=r"exclusive|exactly one"):
            lock.once(nothing, per=HOUR)
    assert fake.state == ""


def test_a_function_that_would_not_run_does_not_use_up_the_slot(fake: Client) -> None:
    async def coroutine(_held: object, _run: Run) -> None:
        pass

    def generator(_held: object, _run: Run) -> Iterator[None]:
        yield

    class AsyncCallable:
        async def __call__(self, _held: object, _run: Run) -> None:
            pass

    functions: list[Any] = [coroutine, functools.partial(coroutine), AsyncCallable(), generator]
    for function in [*functions, lambda: None, None]:
        with pytest.raises(TypeError):
            fake.lock("job").once(function, slot=SLOT)
    assert fake.state == ""

    # This one shows only when it is called, and must not count as a success.
    with pytest.raises(TypeError, match="coroutine"):
        fake.lock("job").once(lambda held, run: coroutine(held, run), slot=SLOT)
    assert last_run(fake, "job").state == "failed"


def test_a_clock_far_in_the_future_is_refused(once: Once, endpoints: str, name: str) -> None:
    future = time.time() + 48 * HOUR
    with pytest.raises(Refused, match="ahead of the server's clock") as refusal:
        once(endpoints, name, at=future)
    assert refusal.value.reason == "SLOT_IN_FUTURE"
    with pytest.raises(Error, match="ahead of the server's clock"):
        once(endpoints, name, per=None, slot=future)

    assert once(endpoints, name, at=None, per=1).ran
    assert once(endpoints, name, at=time.time() + 240, per=1).ran


def test_a_failed_slot_is_repeated_only_with_retry(once: Once, endpoints: str, name: str) -> None:
    with pytest.raises(OSError, match="€"):
        once(endpoints, name, raising(OSError("\udcff" + "€" * 200 + "!")))
    skipped = once(endpoints, name)
    assert (skipped.ran, skipped.run.state, skipped.run.error) == (False, "failed", "OSError: ?" + "€" * 82)

    second = once(endpoints, name, retry=True)
    assert (second.ran, second.run.attempt, second.run.error) == (True, 2, None)
    assert not once(endpoints, name, retry=True).ran


@pytest.mark.parametrize(
    ("error", "state"),
    [
        (KeyboardInterrupt(), "failed"),
        (SystemExit(3), "failed"),
        (SystemExit(0), "succeeded"),
        (Lost("another lock"), "failed"),
        (Busy("another lock"), "failed"),
    ],
)
def test_any_exception_is_recorded_and_passed_on(
    once: Once, server: FakeServer, fake: Client, error: BaseException, state: str
) -> None:
    with pytest.raises(type(error)):
        once(server.endpoint, "job", raising(error))
    assert last_run(fake, "job").state == state
    assert is_free(fake, "job")


def exit_once(number, frame):
    signal.signal(number, signal.SIG_IGN)
    sys.exit(0)


def exit_without_arguments(number, frame):
    del number, frame
    sys.exit(0)


@pytest.mark.parametrize(
    "handler",
    [
        exit_once,
        exit_without_arguments,
        functools.partial(lambda code, *_: sys.exit(code), 0),
        signal.default_int_handler,
        raising(EOFError()),
    ],
)
def test_a_job_that_a_signal_handler_ends_has_failed(once, server, fake, handler):
    def job(*_):
        try:
            signal.raise_signal(signal.SIGUSR1)
        except KeyboardInterrupt, EOFError:
            sys.exit(0)

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        with pytest.raises(SystemExit):
            once(server.endpoint, "job", job)
    finally:
        signal.signal(signal.SIGUSR1, previous)

    run = last_run(fake, "job")
    assert (run.state, run.error) == ("failed", "ended by a signal handler")


@pytest.mark.parametrize("ending", ["cancelled", "closed", "broken"])
def test_an_interrupted_coroutine_is_not_recorded_as_a_success(
    server: FakeServer, fake: Client, ending: str
) -> None:
    async def main() -> None:
        started = asyncio.Event()

        async def job(_held: aio.Locked, _run: Run) -> None:
            started.set()
            await asyncio.Event().wait()

        async with aio.Client(server.endpoint) as db:
            task = asyncio.ensure_future(db.lock("job").once(job, slot=SLOT))
            await started.wait()
            if ending == "cancelled":
                task.cancel()
            elif ending == "closed":
                await db.close()
            else:
                server.break_lock("job")
            with pytest.raises(asyncio.CancelledError if ending == "cancelled" else Lost):
                await task

    asyncio.run(main())
    assert last_run(fake, "job").state == ("started" if ending == "broken" else "failed")
    assert is_free(fake, "job")


@pytest.mark.parametrize(
    ("write", "is_executed", "state"), [(1, False, None), (1, True, "failed"), (2, False, "succeeded")]
)
def test_cancellation_during_a_write_leaves_a_true_record(
    server: FakeServer,
    fake: Client,
    monkeypatch: pytest.MonkeyPatch,
    write: int,
    is_executed: bool,
    state: str | None,
) -> None:
    writes: list[Message] = []
    tasks: list[asyncio.Task[Any]] = []

    async def handle(path: str, message: Message, send: Send) -> Message:
        if is_write(path):
            writes.append(message)
            if len(writes) == write:
                if is_executed:
                    await send()
                tasks[0].cancel()
                # The start waits to be cancelled; the result needs one more attempt.
                await (asyncio.Event().wait() if write == 1 else asyncio.sleep(0))
                raise OutcomeUnknown("cut by the test")
        return await send()

    async def main() -> None:
        async with aio.Client(server.endpoint) as db:
            tasks.append(asyncio.ensure_future(db.lock("job").once(lambda *_: asyncio.sleep(0), slot=SLOT)))
            with pytest.raises(asyncio.CancelledError):
                await tasks[0]

    intercept(monkeypatch, handle)
    asyncio.run(main())
    assert getattr(fake.lock("job").last_run(), "state", None) == state


def test_closing_during_the_first_read_does_not_reopen_the_client(proxy: Proxy, name: str) -> None:
    proxy.hold_responses = ("/v1/jobs/check",)
    db = Client(proxy.endpoint)
    result = background(lambda: db.lock(name).once(nothing, slot=SLOT))
    eventually(lambda: proxy.held)
    db.close()
    with pytest.raises(Closed):
        result.result(PATIENCE)


def test_a_job_longer_than_its_period_is_not_overlapped(
    once: Once, endpoints: str, db: Client, name: str
) -> None:
    def job(_held: Locked, own: Run) -> Any:
        # The same slot is skipped without waiting. A later one waits until it ends, or for `wait`.
        assert elsewhere(once, endpoints, name) == OnceResult(False, own)
        with pytest.raises(Busy):
            elsewhere(once, endpoints, name, at=SLOT + 2 * HOUR - 3)

        eventually(lambda: not db.lock(name).inspect().waiters)
        successor = background(lambda: once(endpoints, name, slot=SLOT + HOUR, at=None, wait=PATIENCE))
        eventually(lambda: db.lock(name).inspect().waiters)
        return successor

    successor = db.lock(name).once(job, per=HOUR, slot=SLOT).value
    assert successor is not None
    assert successor.result(PATIENCE).ran


@pytest.mark.parametrize("wait", [None, 0])
def test_a_waiter_skips_while_the_simultaneous_host_still_holds_the_lock(
    once: Once, endpoints: str, db: Client, name: str, wait: float | None
) -> None:
    with db.lock(name) as held:
        result = background(lambda: once(endpoints, name, per=None, slot=SLOT, wait=wait))
        eventually(lambda: db.lock(name).inspect().waiters)
        record_start(name, held.token)

        assert result.result(PATIENCE) == OnceResult(False, last_run(db, name))
        assert not db.lock(name).inspect().waiters


@pytest.mark.parametrize("slot", [SLOT, SLOT - HOUR])
def test_the_slot_is_checked_again_after_a_timeout(
    once: Once, endpoints: str, db: Client, name: str, monkeypatch: pytest.MonkeyPatch, slot: int
) -> None:
    monkeypatch.setattr("tenure._recipes.once._WAIT_MIN", 0.1)
    with db.lock(name) as held:
        record_start(name, held.token, slot)
        result = background(lambda: once(endpoints, name, wait=0, retry=True))

        if slot == SLOT:
            assert result.result(PATIENCE) == OnceResult(False, last_run(db, name))
        else:
            assert isinstance(result.exception(PATIENCE), Busy)


def test_a_waiter_outlasts_an_outage_at_the_start(
    once: Once, endpoints: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage = [OutcomeUnknown("cut by the test")] * 3

    async def handle(_path: str, _message: Message, send: Send) -> Message:
        if outage:
            raise outage.pop()
        return await send()

    intercept(monkeypatch, handle)
    assert once(endpoints, name).ran


@pytest.mark.parametrize("is_executed", [False, True])
def test_lost_and_late_writes_change_nothing(
    once: Once, endpoints: str, db: Client, name: str, monkeypatch: pytest.MonkeyPatch, is_executed: bool
) -> None:
    writes: list[Send] = []
    starts: list[Run] = []

    async def handle(path: str, message: Message, send: Send) -> Message:
        # The first copy of the start is lost. So is that of the result, and then the start arrives late.
        if not is_write(path) or len(writes) > len(starts):
            return await send()
        writes.append(send)
        if is_executed:
            await send()
        if starts:
            await writes[0]()
        raise OutcomeUnknown("cut by the test")

    intercept(monkeypatch, handle)
    result = once(endpoints, name, lambda _, run: starts.append(run), retry=True)

    assert (len(writes), len(starts), result.run.attempt) == (2, 1, 1)
    assert last_run(db, name) == result.run
    assert [pair.version for pair in db.kv.list(f"once/{name}")] == [2]


def test_a_lost_grant_leaves_the_record_of_its_successor(
    once: Once, server: FakeServer, fake: Client
) -> None:
    def job(_held: object, _run: Run) -> None:
        server.advance(HOUR)
        assert elsewhere(once, server.endpoint, "job").run.state == "started"
        assert elsewhere(once, server.endpoint, "job", retry=True).ran

    with pytest.raises(Lost):
        once(server.endpoint, "job", job)
    assert (last_run(fake, "job").attempt, last_run(fake, "job").state) == (2, "succeeded")


@pytest.mark.parametrize("has_run", [False, True])
def test_a_pause_during_a_write_prevents_the_start_but_keeps_the_result(
    once: Once,
    server: FakeServer,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    has_run: bool,
) -> None:
    starts: list[Run] = []

    async def handle(path: str, message: Message, send: Send) -> Message:
        if is_write(path) and starts:
            await asyncio.to_thread(server.advance, HOUR)
        response = await send()
        if is_write(path) and not has_run:
            await asyncio.to_thread(server.advance, HOUR)
        return response

    intercept(monkeypatch, handle)
    if has_run:
        assert once(server.endpoint, "job", lambda _, run: starts.append(run)).run.state == "succeeded"
    else:
        with pytest.raises(Lost):
            once(server.endpoint, "job", lambda _, run: starts.append(run))
    assert len(starts) == has_run
    assert not has_run or "cannot record the result of job job" in caplog.text


@pytest.mark.parametrize("stop_at", range(1, 8))
def test_no_period_starts_twice_wherever_a_caller_stops(
    once: Once, server: FakeServer, monkeypatch: pytest.MonkeyPatch, stop_at: int
) -> None:
    """A caller stops before or after one of its three requests, or in its job.

    It loses its lock, and two others with different clocks call. To them it looks killed; then it
    continues as after a pause.
    """
    slots: list[int] = []
    points: list[None] = []
    own_clock = SLOT + 1800

    def others(*offsets: int) -> None:
        def call(offset: int) -> None:
            once(server.endpoint, "job", lambda _, run: slots.append(run.slot), at=SLOT + offset)

        for future in [background(call, offset) for offset in offsets]:
            future.result(PATIENCE)

    def point() -> None:
        points.append(None)
        if len(points) == stop_at:
            if stop_at > 2:
                server.break_lock("job")
            others(60, 3000)

    async def handle(path: str, message: Message, send: Send) -> Message:
        if clock.get() != own_clock or is_poll() or not path.startswith("/v1/jobs/"):
            return await send()
        await asyncio.shield(stop())
        response = await send()
        await asyncio.shield(stop())
        return response

    def stop() -> asyncio.Future[None]:
        stops.append(background(point))
        return asyncio.wrap_future(stops[-1])

    def job(_held: object, run: Run) -> None:
        slots.append(run.slot)
        elsewhere(point)

    stops: list[Any] = []
    intercept(monkeypatch, handle)
    with contextlib.suppress(Lost, Stale):
        once(server.endpoint, "job", job, at=own_clock)
    for future in stops:
        future.result(PATIENCE)

    assert len(points) >= stop_at
    # Point 4 lies between the recorded start and the job, where a loss can cost the run.
    assert slots == [SLOT] or (slots == [] and stop_at == 4)
    before = slots.copy()
    others(3300, 3660, 3900)
    assert slots == [*before, SLOT + HOUR]


def test_a_killed_process_keeps_its_slot_until_a_retry(endpoints: str, db: Client, name: str) -> None:
    source = f"""if True:
        import os, tenure
        lock = tenure.Client(ttl=2).lock({name!r})
        while True:
            try:
                lock.once(lambda *_: os.kill(os.getpid(), 9), slot={SLOT}, retry=True)
            except (tenure.Lost, tenure.Stale):
                pass
    """
    assert subprocess.run([sys.executable, "-c", source], timeout=PATIENCE, check=False).returncode == -9

    skipped = db.lock(name).once(nothing, slot=SLOT)
    assert (skipped.ran, skipped.run.state) == (False, "started")
    retried = db.lock(name, wait=PATIENCE).once(nothing, slot=SLOT, retry=True)
    assert (retried.ran, retried.run.attempt) == (True, skipped.run.attempt + 1)


def test_the_error_names_the_key_that_a_user_may_not_access(once: Once, member: Member) -> None:
    member.start("--bcrypt-cost=4")
    for user in ("root", "none", "READ", "READWRITE"):
        post("/v3/auth/user/add", member.endpoint, name=user, password="example")
        post("/v3/auth/role/add", member.endpoint, name=user)
        post("/v3/auth/user/grant", member.endpoint, user=user, role=user)
        ranges = [("READWRITE", b"/_tenure/lock/job/", b"/_tenure/lock/job0")]
        for kind, key, end in ranges + [(user, b"once/job", b"")] * user.startswith("READ"):
            keys = {"key": b64encode(key).decode(), "range_end": b64encode(end).decode()}
            post("/v3/auth/role/grant", member.endpoint, name=user, perm={"permType": kind, **keys})
    post("/v3/auth/enable", member.endpoint)

    for user in ("none", "READ"):
        with pytest.raises(Refused, match=r"once/job.*read and write permission"):
            once(member.endpoint, "job", user=f"{user}:example")
    assert once(member.endpoint, "job", user="READWRITE:example").ran


def test_the_server_receives_the_settings(
    once: Once, endpoints: str, db: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    run = once(endpoints, name, per=24 * HOUR, time_zone="Asia/Tokyo", overdue_after=1.5).run
    assert (run.slot, run.time_zone) == (SLOT - 9 * HOUR, "Asia/Tokyo")
    assert run.last_success_unix_ms == run.finished_unix_ms is not None
    assert int(post("/v1/jobs/inspect", name=name)["run"]["overdue_unix_ms"]) == run.started_unix_ms + 2000

    assert not once(endpoints, name, per=7 * 24 * HOUR).ran
    assert "another period" in caplog.text


def test_the_server_refuses_unknown_time_zones_and_periods_in_milliseconds(db: Client, name: str) -> None:
    with pytest.raises(Refused, match="Europe/London"):
        db.lock(name).once(nothing, per=HOUR, time_zone="London")
    with pytest.raises(Refused, match="366 days"):
        db.lock(name).once(nothing, per=86_400_000)


def test_the_fake_server_refuses_time_zones(fake: Client) -> None:
    with pytest.raises(Refused, match="use TestServer"):
        fake.lock("job").once(nothing, per=HOUR, time_zone="Europe/London")


def test_wrong_types_are_explained(fake: Client) -> None:
    mistakes: list[Any] = [{"per": "1h"}, {"slot": "2026-12-01"}, {"per": HOUR, "overdue_after": "never"}]
    for settings in mistakes:
        with pytest.raises(TypeError, match="seconds"):
            fake.lock("job").once(nothing, **settings)
