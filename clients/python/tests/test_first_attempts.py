"""Calls that begin in their caller's thread, and that the loop continues after a surprise."""

import contextvars
import json
import logging
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import PATIENCE, Member, Proxy, background, eventually, is_free, post, require

from tenure import Client, Closed, OutcomeUnknown

ACQUIRE = "/v1/locks/acquire"
RELEASE = "/v1/locks/release"
PUT = "/v3/kv/put"


def connect(endpoint: str) -> Client:
    return Client(endpoint, ttl=600, timeout=10 * PATIENCE)


def use(db: Client, name: str) -> None:
    with db.lock(name):
        db.kv.put(name, "")


def bodies(proxy: Proxy, path: str) -> list[dict[str, object]]:
    requests = [data for data in proxy.requests if data.startswith(f"POST {path} ".encode())]
    return [json.loads(data.split(b"\r\n\r\n")[1]) for data in requests]


@pytest.fixture(autouse=True)
def no_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a slow machine from causing retries."""
    monkeypatch.setattr("tenure._connection.cluster.ATTEMPT_TIMEOUT", 10 * PATIENCE)


@pytest.mark.parametrize("path", [ACQUIRE, PUT, RELEASE])
def test_the_loop_awaits_a_slow_response_without_a_retry(proxy: Proxy, name: str, path: str) -> None:
    with connect(proxy.endpoint) as db:
        use(db, name)
        (scope,) = db._client._scopes._by_loop.values()
        pool = scope.cluster.members.current

        proxy.hold_responses = path
        using = background(use, db, name)
        eventually(lambda: proxy.held and len(pool.busy) > len(pool.streams))
        proxy.hold_responses = ()
        using.result(PATIENCE)
        assert len(bodies(proxy, path)) == 2 and not bodies(proxy, "/v1/sessions/end-acquisitions")


def test_an_owner_id_is_reused_only_after_a_release_without_unanswered_attempts(
    proxy: Proxy, name: str
) -> None:
    with connect(proxy.endpoint) as db:
        use(db, name)
        use(db, name)

        proxy.hold_responses = ACQUIRE
        using = background(use, db, name)
        eventually(lambda: proxy.held)
        proxy.cut()
        proxy.hold_responses = ()
        using.result(PATIENCE)
        eventually(lambda: is_free(db, name))
        use(db, name)

    first, *same, last = [body["owner_id"] for body in bodies(proxy, ACQUIRE)]
    assert same == [first] * 3 and last != first


def test_a_write_avoids_an_idle_connection_that_was_closed(proxy: Proxy, name: str) -> None:
    with connect(proxy.endpoint) as db:
        db.kv.put(name, "1")
        proxy.cut()
        eventually(lambda: not proxy.connections)
        db.kv.put(name, "2")
        assert db.kv.get(name).version == 2


def test_closing_ends_a_call_that_was_with_its_caller(proxy: Proxy, name: str) -> None:
    with connect(proxy.endpoint) as db:
        db.kv.put(name, "1")
        proxy.hold_requests = PUT
        writing = background(db.kv.put, name, "2")
        eventually(lambda: proxy.held)
    with pytest.raises(OutcomeUnknown, match="closed"):
        writing.result(PATIENCE)


@pytest.mark.usefixtures("patient_callers")
def test_threads_keep_the_limit_of_concurrent_calls(proxy: Proxy, name: str) -> None:
    def write_at_once() -> None:
        proxy.held.clear()
        proxy.hold_requests = PUT
        writes = [background(db.kv.put, name, "") for _ in range(40)]
        eventually(lambda: len(proxy.held) >= 32 and len(scope.cluster._slots._waiting) == 8)
        assert len(proxy.held) == 32
        proxy.hold_requests = ()
        for write in writes:
            write.result(PATIENCE)

    with connect(proxy.endpoint) as db:
        db.kv.put(name, "")
        (scope,) = db._client._scopes._by_loop.values()
        write_at_once()
        # Now the threads find idle connections.
        write_at_once()


@pytest.mark.usefixtures("patient_callers")
def test_a_caller_gets_no_grant_that_a_report_has_revoked(proxy: Proxy, other: Client, name: str) -> None:
    with connect(proxy.endpoint) as db:
        use(db, name)
        eventually(lambda: b"report" in proxy.responses)
        (scope,) = db._client._scopes._by_loop.values()
        (session,) = scope.sessions

        proxy.hold_responses = ACQUIRE
        acquiring = background(db.lock(name).acquire)
        (first,) = eventually(lambda: other.lock(name).inspect().holders)
        post("/v1/locks/break", name=name, token=first.token)
        eventually(lambda: session.report_revision > first.token)
        proxy.hold_responses = ()
        held = acquiring.result(PATIENCE)
        assert held.token > first.token
        held.release()


@pytest.mark.usefixtures("patient_callers")
def test_a_caller_gets_no_grant_after_a_shutdown(proxy: Proxy, other: Client, name: str) -> None:
    with connect(proxy.endpoint) as db, db.lock(f"{name}/work"):
        proxy.hold_responses = ACQUIRE
        # In a free-threaded build, the thread would inherit the context, and so count as part of the work.
        acquiring = background(contextvars.Context().run, db.lock(name).acquire)
        eventually(lambda: proxy.held)
        db.shutdown(10 * PATIENCE)
        proxy.hold_responses = ()
        with pytest.raises(Closed):
            acquiring.result(PATIENCE)
        eventually(lambda: is_free(other, name))


@pytest.mark.usefixtures("patient_callers")
def test_the_caller_runs_no_callback_and_writes_no_log(
    endpoints: str, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    threads = []
    with connect(endpoints) as db:
        use(db, name)
        with caplog.at_level(logging.DEBUG, "tenure"), db.lock(name) as held:
            held._acquisition.notice.on_set(lambda _: threads.append(threading.get_ident()))
            threads += eventually(lambda: [one.thread for one in caplog.records if "acquired" in one.msg])
        eventually(lambda: len(threads) == 2)
    assert threading.get_ident() not in threads


def test_threads_hold_valid_grants_between_frequent_reports(
    endpoints: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._holder.deadline.Deadline.beat_at", lambda deadline, _: deadline.sent + 0.02)
    holders = [threading.Lock() for _ in range(4)]

    def work(number: int) -> None:
        for _ in range(15):
            with db.lock(f"{name}/{number % 4}") as held:
                assert holders[number % 4].acquire(blocking=False)
                held.kv.put(f"{name}/{number}", "")
                holders[number % 4].release()

    with connect(endpoints) as db, ThreadPoolExecutor(6) as pool:
        list(pool.map(work, range(6)))
        assert [pair.version for pair in db.kv.list(f"{name}/")] == [15] * 6


@pytest.mark.usefixtures("patient_callers")
def test_large_messages_pass_through_tls(member: Member, tmp_path: Path) -> None:
    command = Path(member.program).with_name("tenure")
    require(command.exists(), "the binary tenure beside tenured")
    out = tmp_path / "secure"
    subprocess.run([command, "secure", "--hosts=127.0.0.1", f"--out={out}"], check=True)
    flags = [f"--cert-file={out}/127.0.0.1/server.crt", f"--key-file={out}/127.0.0.1/server.key"]
    member.start(*flags, "--max-request-bytes=10000000", scheme="https")

    with Client(member.endpoint, ca=out / "ca.crt", ttl=600, timeout=10 * PATIENCE) as db:
        # The largest exceeds the socket's buffer.
        for size in (1, 20_000, 5_000_000, 1):
            with db.lock("k") as held:
                held.kv.put("k", "x" * size)
            assert len(db.kv.get("k").value) == size
