"""Candidates outlast refusals, and leaders give up the terms whose work has failed."""

import asyncio
import contextlib
import importlib.util
import json
import subprocess
import sys
import threading
from concurrent.futures import Future
from subprocess import PIPE
from typing import Any
from urllib.parse import urlsplit

import pytest
from support import PATIENCE, Member, Proxy, background, eventually, post, require

from tenure import Client, Refused, Term, Unavailable, aio
from tenure._connection.cluster import Cluster
from tenure._latch import Latch, wait_any
from tenure._loop import run
from tenure.testing import FakeServer

RESIGN = "/v1/elections/resign"
ENDINGS = [
    (ValueError("secret"), True),
    (SystemExit(1), True),
    (SystemExit("secret"), True),
    (SystemExit(0), False),
    (SystemExit(), False),
    (KeyboardInterrupt(), False),
    (asyncio.CancelledError(), False),
    (BaseExceptionGroup("", [asyncio.CancelledError(), OSError()]), True),
]


def ended_term(name: str) -> dict[str, Any]:
    eventually(lambda: post("/v1/elections/leader", name=name).get("vacant"))
    return post("/v1/elections/leader", name=name)["term"]


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses of `run` loops, which are cut short."""
    recorded = []

    async def record(*latches: Latch, timeout: float) -> bool:
        # A wait for a single latch is not a pause, but awaits the end of the previous candidacy.
        if len(latches) > 1:
            recorded.append(timeout)
            timeout = 0.05
        return await wait_any(*latches, timeout=timeout)

    monkeypatch.setattr("tenure._recipes.election.wait_any", record)
    return recorded


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("error", "is_failure"), ENDINGS, ids=repr)
def test_exception_is_recorded_and_passed_on(
    db: Client, name: str, is_async: bool, error: BaseException, is_failure: bool
) -> None:
    def work(_term: object) -> Any:
        raise error

    async def main() -> None:
        async with aio.Client() as client:
            with pytest.raises(type(error)):
                await client.election(name).run(work)

    if is_async:
        asyncio.run(main())
    else:
        with pytest.raises(type(error)):
            db.election(name).run(work)

    term = ended_term(name)
    assert term.get("failed", False) == is_failure
    assert (type(error).__name__ in str(term)) == is_failure
    assert "secret" not in str(term)


@pytest.mark.parametrize("request_to_stop", ["stop", "close", "shutdown"])
def test_exception_after_a_request_to_stop_is_no_failure(db: Client, name: str, request_to_stop: str) -> None:
    election = db.election(name)
    with pytest.raises(InterruptedError), election.lead():
        {"stop": election.stop, "close": db.close, "shutdown": lambda: db.shutdown(60)}[request_to_stop]()
        raise InterruptedError

    assert not ended_term(name).get("failed")


@pytest.mark.parametrize("failed", [False, True])
def test_handle_records_a_failure_on_request(db: Client, name: str, failed: bool) -> None:
    db.election(name).lead().stand().resign(failed=failed)
    assert ended_term(name).get("failed", False) == failed


def test_failure_is_recorded_after_an_outage(db: Client, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    outage = [Unavailable("no leader")] * 2
    call = Cluster.call

    def fail_to_resign(cluster: Cluster, path: str, message: Any, **options: Any) -> Any:
        if path == RESIGN and outage:
            raise outage.pop()
        return call(cluster, path, message, **options)

    monkeypatch.setattr(Cluster, "call", fail_to_resign)
    with pytest.raises(OSError, match="disk"), db.election(name).lead():
        raise OSError("disk")

    assert ended_term(name).get("failed")


def test_renewal_does_not_end_a_term_before_its_failure_is_recorded(proxy: Proxy, name: str) -> None:
    with Client(proxy.endpoint, ttl=6) as db:
        term = db.election(name).lead().stand()
        proxy.hold_requests = RESIGN
        background(lambda: term.resign(failed=True))
        eventually(lambda: proxy.held)
        renewals = proxy.responses.count(b'"beats"')
        eventually(lambda: proxy.responses.count(b'"beats"') >= renewals + 2)

        proxy.hold_requests = ()
        assert ended_term(name).get("failed")


def test_pause_doubles_until_a_term_ends_without_a_failure(pauses: list[float]) -> None:
    outcomes = ["fails"] * 5 + ["returns", "fails"]

    def work(_term: Term) -> None:
        if not outcomes:
            election.stop()
        elif outcomes.pop(0) == "fails":
            raise Unavailable("another cluster is down")

    with FakeServer() as server, Client(server.endpoint) as db:
        election = db.election("e")
        election.run(work)

    assert [pause for pause in pauses if pause >= 1] == [1, 2, 4, 5, 5, 1]


def administer(member: Member, path: str, **request: object) -> None:
    async def send() -> None:
        async with aio.Client(member.endpoint, user="root:example", timeout=PATIENCE) as root:
            await root._scopes.call(f"/v3/auth/{path}", request, repeat=False)

    asyncio.run(send())


def enable_authentication(member: Member) -> None:
    administer(member, "user/add", name="root", password="example")
    administer(member, "user/grant", user="root", role="root")
    administer(member, "enable")


def test_loop_outlasts_an_outage_a_missing_permission_and_a_changed_password(
    member: Member, pauses: list[float], caplog: pytest.LogCaptureFixture
) -> None:
    def warnings(text: str) -> list[str]:
        assert not running.done(), running.exception()
        return [line for line in caplog.messages if "campaigning again" in line and text in line]

    member.start("--bcrypt-cost=4")
    enable_authentication(member)
    administer(member, "user/add", name="app", password="example")
    member.kill()

    with Client(member.endpoint, user="app:example", timeout=1, ttl=3) as db:
        election = db.election("e")
        running = background(election.run, lambda term: term.lost.wait())
        eventually(lambda: warnings(member.endpoint))

        member.start("--bcrypt-cost=4")
        eventually(lambda: warnings("permission") and pauses.count(5) > 1)
        assert len(warnings("permission")) == 1
        assert [pause for pause in pauses if pause >= 1][:5] == [1, 2, 4, 5, 5]

        with pytest.raises(Refused, match="permission"):
            db.election("e").run(print, wait=10 * PATIENCE)

        administer(member, "user/grant", user="app", role="root")
        eventually(lambda: election.is_leader)

        administer(member, "user/changepw", name="app", password="changed")
        eventually(lambda: warnings("authentication failed") and not election.is_leader)
        administer(member, "user/changepw", name="app", password="example")
        eventually(lambda: election.is_leader)
    running.result(PATIENCE)


@pytest.mark.parametrize(
    ("user", "reason"), [("root:mistyped", "authentication failed"), ("", "user name is empty")]
)
def test_loop_ends_at_a_refused_login_if_none_has_succeeded(
    member: Member, caplog: pytest.LogCaptureFixture, user: str, reason: str
) -> None:
    member.start("--bcrypt-cost=4")
    with Client(member.endpoint, user=user, ttl=3) as db:
        election = db.election("e")
        running = background(election.run, lambda term: term.lost.wait())
        eventually(lambda: election.is_leader)

        enable_authentication(member)
        assert reason in str(running.exception(PATIENCE))

    member.kill()
    with Client(member.endpoint, user=user, timeout=1) as db:
        caplog.clear()
        running = background(db.election("e").run, print)
        eventually(lambda: "campaigning again" in caplog.text)

        member.start("--bcrypt-cost=4")
        assert reason in str(running.exception(PATIENCE))


def test_loop_whose_task_nobody_awaits_reports_its_end_without_a_log(endpoints: str) -> None:
    source = """
import asyncio, sys, tenure.aio

async def main():
    task = asyncio.create_task(tenure.aio.Client().election("").run(print))
    await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", source], stdin=PIPE, stderr=PIPE, text=True) as program:
        assert program.stderr
        line = background(program.stderr.readline)
        try:
            assert "no longer campaigning in election : Refused" in line.result(PATIENCE)
        finally:
            program.kill()


def start_loop(db: Client, name: str, is_async: bool, terms: list[Any]) -> tuple[Future[None], Any]:
    """Run a loop whose work raises `ChildProcessError` when it must stop, and `KeyError` in a later term."""

    def begin(term: Any) -> threading.Event:
        if terms:
            raise KeyError("the next term")
        asked = threading.Event()
        term.on_handover(lambda _: asked.set())
        terms.append(term)
        return asked

    def work(term: Term) -> None:
        asked = begin(term)
        eventually(lambda: asked.is_set() or term.lost.is_set())
        raise ChildProcessError("killed")

    async def work_in_task(term: aio.Term) -> None:
        asked = begin(term)
        with contextlib.suppress(asyncio.CancelledError):
            while not asked.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        raise ChildProcessError("killed")

    election = db.election(name)
    if is_async:
        return background(run, election._election.run(work_in_task)), election
    return background(election.run, work), election


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("event", ["loss", "handover", "stop", "close", "shutdown"])
def test_loop_logs_any_exception_that_follows_a_loss_or_a_request_to_stop(
    db: Client, other: Client, name: str, caplog: pytest.LogCaptureFixture, is_async: bool, event: str
) -> None:
    terms: list[Any] = []
    running, election = start_loop(db, name, is_async, terms)
    eventually(lambda: terms)

    if event == "loss":
        post("/v1/elections/depose", name=name, token=terms[0].token, skip_delay=True)
    elif event == "handover":
        background(lambda: other.election(name).lead(id="other").stand().resign())
        eventually(election.candidates)
        with contextlib.suppress(json.JSONDecodeError):  # The response is a stream.
            post("/v1/elections/transfer", name=name, transfer_id=name, to_candidate_id="other")
    else:
        {"stop": election.stop, "close": db.close, "shutdown": lambda: db.shutdown(60)}[event]()

    ending = KeyError if event in ("loss", "handover") else type(None)
    assert type(running.exception(PATIENCE)) is ending
    assert "ChildProcessError: killed" in caplog.text


@pytest.mark.parametrize("failed", [False, True])
def test_loop_ends_if_work_resigns_unasked_and_raises(db: Client, name: str, failed: bool) -> None:
    def work(term: Term) -> None:
        term.resign(failed=failed)
        raise ChildProcessError

    assert isinstance(background(db.election(name).run, work).exception(PATIENCE), ChildProcessError)


def test_invalid_request_ends_the_loop(db: Client) -> None:
    assert background(db.election("").run, print).exception(PATIENCE).reason == "NAME_INVALID"


def test_tooz_leader_stands_down_if_its_callback_fails() -> None:
    require(importlib.util.find_spec("tooz"), "tooz")
    from tenure.tooz import ToozDriver

    with FakeServer() as server:
        driver = ToozDriver(b"me", urlsplit(f"tenure://{server.endpoint}"), {})
        driver.start()
        driver.create_group(b"group").get()
        driver.watch_elected_as_leader(b"group", lambda _event: 1 / 0)

        with pytest.raises(ZeroDivisionError):
            driver.run_watchers()
        assert driver.get_leader(b"group").get() is None
        driver.stop()


def test_tooz_leader_stands_down_when_its_driver_stops() -> None:
    require(importlib.util.find_spec("tooz"), "tooz")
    from tenure.tooz import ToozDriver

    elected: list[Any] = []
    with FakeServer() as server:
        for member in (b"first", b"second"):
            driver = ToozDriver(member, urlsplit(f"tenure://{server.endpoint}"), {})
            driver.start()
            driver.watch_elected_as_leader(b"group", elected.append)
            driver.run_elect_coordinator()
            driver.stop()

    assert [event.member_id for event in elected] == [b"first", b"second"]
