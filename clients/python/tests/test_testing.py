"""The fake server for tests of programs."""

import asyncio
import threading
import time

import pytest

from tenure import Client, Lost, Stale
from tenure._recipes.check import Check
from tenure.testing import FakeServer


def test_lock_is_lost_when_the_fake_clock_advances():
    with FakeServer() as server, Client(server.endpoint) as db:
        with pytest.raises(Lost), db.lock("jobs/nightly") as held:
            held.kv.put("step", "1")
            server.advance(60)
            with pytest.raises(Lost):
                held.check()
        with pytest.raises(Stale):
            held.kv.put("step", "2")
        with db.lock("jobs/nightly", wait=5) as later:
            assert later.token > held.token


def test_instance_is_routable_while_its_check_passes():
    answers = [ValueError("no database")]

    def ask():
        if isinstance(answers[-1], Exception):
            raise answers[-1]
        return answers[-1]

    with FakeServer() as server, Client(server.endpoint) as db:
        found = db.resolve("web")
        with db.register("web", port=80).check(ask, every=0.01, failures=2):
            for answer, count in [(None, 1), (False, 0), ("PONG", 1), (ValueError("no database"), 0)]:
                answers.append(answer)
                end = time.monotonic() + 20
                while len(found.all) != count:
                    assert time.monotonic() < end, answer
                    time.sleep(0.01)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_check_may_be_a_coroutine_and_its_message_is_only_logged(is_wrapped, caplog):
    async def ping():
        await asyncio.sleep(0)
        raise ValueError("no database")

    async def run():
        told = asyncio.Queue()
        check = Check((lambda: ping()) if is_wrapped else ping, every=0.01, timeout=2, failures=2)
        task = asyncio.create_task(check.run(lambda *news: told.put_nowait(news)))
        assert await told.get() == ("critical", "the check failed: ValueError")
        assert "no database" in caplog.text
        task.cancel()

    asyncio.run(run())


def test_a_check_that_hangs_is_not_called_again_before_it_ends():
    calls, go_on = [], threading.Event()

    def hang():
        calls.append(1)
        go_on.wait(20)

    async def run():
        told = asyncio.Queue()
        check = Check(hang, every=0.01, timeout=0.05, failures=2)
        task = asyncio.create_task(check.run(lambda *news: told.put_nowait(news)))
        assert await told.get() == ("critical", "no response in 0.05 s")
        assert len(calls) == 1
        go_on.set()
        assert await told.get() == ("passing", "")
        task.cancel()

    asyncio.run(run())


def test_keys_expire_after_their_ttl():
    with FakeServer() as server, Client(server.endpoint) as db:
        db.kv.put("a", "1", ttl=30)
        assert db.kv.get("a").text == "1"
        server.advance(31)
        assert db.kv.get("a") is None


def test_operator_can_request_release_and_depose_leader():
    with FakeServer() as server, Client(server.endpoint) as db:
        held = db.lock("job").acquire()
        held.on_release_requested(lambda _: server.depose("main", "drill"))
        with pytest.raises(Lost, match="drill"), db.election("main").lead() as term:
            server.request_release("job")
            assert term.lost.wait(20)
        held.check()


def test_a_check_reports_a_changed_reason_once():
    async def main():
        errors, reports = [OSError("refused"), OSError("reset"), KeyError("404")], asyncio.Queue()

        async def ask():
            raise errors.pop(0)

        check = Check(ask, every=0.001, timeout=20, failures=1)
        running = asyncio.ensure_future(check.run(lambda *report: reports.put_nowait(report)))
        found = [await asyncio.wait_for(reports.get(), 20) for _ in range(2)]
        running.cancel()
        return found

    assert asyncio.run(main()) == [
        ("critical", f"the check failed: {name}") for name in ("OSError", "KeyError")
    ]
