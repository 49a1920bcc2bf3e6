"""A signal handler runs before each bytecode of a blocking call.

Every bytecode is tried if TENURE_LONG is set, and otherwise a sample.
"""

import contextlib
import gc
import itertools
import os
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import pytest
from support import PATIENCE, eventually, is_free, post

import tenure
from tenure import Client, Closed

STRIDE = 1 if os.environ.get("TENURE_LONG") else 211


@pytest.fixture(params=[PATIENCE, 0], ids=["with the caller", "continued by the loop"], autouse=True)
def first_wait(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._connection.first_attempt._WAIT", request.param)


def run_with_handler(function: Callable[[], object], step: int, handler: Callable[[], object]) -> bool:
    """Call `handler` before the library's bytecode number `step`. Return whether there was one."""
    steps = itertools.count()

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        # Python ignores exceptions while it discards an unfinished generator.
        if not frame.f_globals["__name__"].startswith("tenure") or frame.f_code.co_name == "<genexpr>":
            return None
        frame.f_trace_opcodes = True
        if event == "opcode" and next(steps) == step:
            handler()
        return trace

    previous = sys.gettrace()
    gc.disable()
    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(previous)
        gc.enable()
    return next(steps) > step


def interruptions(function: Callable[[], object]) -> Iterator[int]:
    """Yield each step after `KeyboardInterrupt` has ended `function` there."""

    def interrupt() -> None:
        raise KeyboardInterrupt

    for step in itertools.count(0, STRIDE):
        try:
            assert not run_with_handler(function, step, interrupt), f"swallowed at bytecode {step}"
            return
        except KeyboardInterrupt:
            # The traceback is still alive, as in an error report.
            yield step


def has_leftovers(db: Client) -> bool:
    (scope,) = db._client._scopes._by_loop.values()
    slots = (scope.cluster._slots, scope.cluster._release_slots)
    return any(one._holders for one in slots) or any(
        session.acquisitions or session.ending or session.waiting for session in scope.sessions
    )


def connect(endpoints: str) -> Client:
    return Client(endpoints.split(",")[0], ttl=600, timeout=10 * PATIENCE)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
def test_keyboard_interrupt_at_any_bytecode_of_a_lock_leaves_nothing_held(endpoints: str, name: str) -> None:
    def use() -> None:
        with db.lock(name, wait=PATIENCE):
            pass

    with connect(endpoints) as db:
        use()
        steps = []
        for step in interruptions(use):
            steps.append(step)
            with pytest.raises(LookupError):
                tenure.current()
            # A renewal would free the lock too, but none is due.
            use()
            eventually(lambda: not has_leftovers(db))
        assert steps[-1] > 3000


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
def test_keyboard_interrupt_at_any_bytecode_of_a_write_does_not_repeat_it(endpoints: str, name: str) -> None:
    keys = (f"{name}/{number}" for number in itertools.count())
    with connect(endpoints) as db:
        db.kv.put(name, "intact")
        for step in interruptions(lambda: db.kv.put(next(keys), "")):
            # The response to the write must not be taken for that of the next call.
            assert db.kv.get(name).text == "intact", step
            eventually(lambda: not has_leftovers(db))
        assert {pair.version for pair in db.kv.list(f"{name}/")} == {1}


def test_shutdown_at_any_bytecode_of_a_lock_refuses_it_or_lets_it_finish(
    endpoints: str, other: Client, name: str
) -> None:
    outcomes = set()

    def use() -> None:
        has_started = False
        with contextlib.suppress(Closed):
            with db.lock(name) as held:
                has_started = True
                held.check()
                assert post("/v1/locks/check-token", name=name, token=held.token).get("current")
            outcomes.add("finished")
            return
        assert not has_started
        outcomes.add("refused")

    for step in itertools.count(0, STRIDE):
        with connect(endpoints) as db:
            with db.lock(name, wait=PATIENCE):
                pass
            if not run_with_handler(use, step, lambda: db.shutdown(10 * PATIENCE)):
                break
            eventually(lambda: is_free(other, name))
    assert step > 3000 and outcomes == {"refused", "finished"}
