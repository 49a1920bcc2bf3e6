"""The types that applications pass and receive."""

import asyncio
import os
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest
from support import eventually

import tenure
from tenure import Client, aio
from tenure.testing import FakeServer


@pytest.fixture
def server():
    with FakeServer() as server:
        yield server


@pytest.fixture
def fake(server):
    with Client(server.endpoint) as db:
        yield db


def test_the_types_of_all_handles_are_exported(fake):
    election = fake.election("e")
    for handle in (fake.kv, fake.lock("a"), election, election.lead(), election.observe()):
        name = type(handle).__name__
        assert name in tenure.__all__ and getattr(tenure, name) is type(handle)


def test_generated_stubs_can_be_imported_beside_the_library(tmp_path):
    (tmp_path / "tenure/v1").mkdir(parents=True)
    (tmp_path / "tenure/v1/lock_pb2.py").write_text("NAME = 'stub'")
    program = "from tenure import Client; from tenure.v1.lock_pb2 import NAME; print(NAME)"
    env = os.environ | {"PYTHONPATH": str(Path(tenure.__file__).parents[1])}
    assert subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=env) == b"stub\n"


def test_every_duration_may_be_a_timedelta(server):
    hour = timedelta(hours=1)
    with Client(server.endpoint, timeout=hour, ttl=hour) as db:
        with db.lock("a", wait=hour, delay=hour, hold_at_most=hour / 2, ttl=hour) as held:
            assert 1700 < held.remaining <= 1800
            assert not held.lost.wait(timedelta(0))
        assert db.lock("a").once(lambda *_: None, per=hour).run.period_s == 3600
        db.election("e").lead(wait=hour).stand().resign()

        instance = db.register("web", host="web1", port=1, ttl=hour)
        with instance.check(dict, every=hour, timeout=hour):
            eventually(lambda: db.resolve("web").all)
            instance.drain(hour)

        db.kv.put("leased", "", lease=db.lease(hour).id)
        db.kv.put("brief", "", ttl=timedelta(minutes=1))
        server.advance(timedelta(minutes=2))
        assert db.kv.get("leased") and not db.kv.get("brief")

        with pytest.raises(ValueError, match="at least 0"):
            db.lease(-hour)


@pytest.mark.parametrize("is_async", [False, True])
def test_run_pauses_after_a_term_that_ended_at_once(server, fake, monkeypatch, is_async):
    monkeypatch.setattr("tenure._recipes.election._BRIEF_TERM", 3600)
    monkeypatch.setattr("tenure._connection.backoff.Backoff.pause", lambda _: 0.3)
    election = (aio.Client(server.endpoint) if is_async else fake).election("e")
    starts = []

    def lead(_term):
        starts.append(time.monotonic())
        if len(starts) == 2:
            raise ZeroDivisionError
        return asyncio.sleep(0) if is_async else None

    with pytest.raises(ZeroDivisionError):
        asyncio.run(election.run(lead)) if is_async else election.run(lead)
    assert starts[1] - starts[0] > 0.25


def test_a_function_may_be_annotated_with_names_that_only_type_checkers_import(server, fake):
    def job(first: NotImported, second: NotImported) -> NotImported:  # noqa: F821
        return "done"

    async def async_job(first: NotImported) -> NotImported:  # noqa: F821
        return "done"

    async def main():
        async with aio.Client(server.endpoint) as db:
            return await db.locked("c/{first}")(async_job)(1)

    assert fake.lock("a").once(job, per=3600).value == "done"
    assert fake.locked("b/{first}")(job)(1, 2) == "done"
    assert asyncio.run(main()) == "done"
