"""Exceptions from signal handlers, and floods of cancellations."""

import asyncio
import contextlib
import gc
import itertools
import signal
import sys
import threading
import time

import pytest
from support import background, eventually, is_free

import tenure
from tenure import Client, Unavailable, aio
from tenure._holder.holder import ABANDONED_MAX
from tenure.testing import FakeServer


class Alarm(BaseException):
    pass


def interrupt(function, step):
    """Raise `Alarm` at the given call, line or return in the library. Return it, if there was such a step."""
    steps = itertools.count()

    def trace(frame, _event, _argument):
        # Python ignores exceptions while it discards an unfinished generator expression.
        if not frame.f_globals["__name__"].startswith("tenure") or frame.f_code.co_name == "<genexpr>":
            return None
        if next(steps) == step:
            raise Alarm
        return trace

    previous = sys.gettrace()
    gc.disable()
    sys.settrace(trace)
    try:
        function()
    except Alarm as alarm:
        return alarm
    finally:
        sys.settrace(previous)
        gc.enable()
    assert next(steps) <= step, "the exception was swallowed"


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("kind", ["lock", "term", "decorator", "run"])
def test_an_exception_at_any_step_leaves_nothing_held(kind):
    def use():
        if kind == "decorator":
            db.locked("a")(lambda: None)()
        elif kind == "run":
            election = db.election("a")
            election.run(lambda _: election.stop())
        else:
            # A long block may compile to other instructions than the short ones of the library.
            exec("with holding:\n" + " x = 1\n" * 200, {"holding": holding, "__name__": "application"})

    with FakeServer() as server, Client(server.endpoint, ttl=300) as db:
        holding = db.lock("a", wait=10) if kind in ("lock", "decorator") else db.election("a").lead(wait=10)
        use()
        # The tracebacks stay alive, as in an error report.
        alarms = []
        while alarm := interrupt(use, len(alarms)):
            alarms.append(alarm)
            with pytest.raises(LookupError):
                tenure.current()
            with holding:
                pass
        assert len(alarms) > 100

    alarms.clear()
    gc.collect()


@pytest.mark.parametrize("state", ["waiting", "leading"])
def test_a_signal_that_reaches_another_thread_stops_a_blocked_main_thread(state):
    def signal_this_thread():
        eventually(lambda: terms if state == "leading" else election.candidates())
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        was_stopped = returned.wait(30)
        election.stop()
        return was_stopped

    def lead(term):
        terms.append(term)
        term.lost.wait()

    with FakeServer() as server, Client(server.endpoint, ttl=300) as db:
        if state == "waiting":
            background(db.election("a").lead().stand).result()
        election, terms, returned = db.election("a"), [], threading.Event()
        previous = signal.signal(signal.SIGUSR1, lambda *_: election.stop())

        signalled = background(signal_this_thread)
        election.run(lead)
        returned.set()
        signal.signal(signal.SIGUSR1, previous)
        assert signalled.result()


def test_a_wait_for_a_loss_times_out_under_a_frozen_clock(monkeypatch):
    with FakeServer() as server, Client(server.endpoint, ttl=300) as db, db.lock("a") as held:
        now = time.monotonic()
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda: now)
            assert background(held.lost.wait, 1.1).result(30) is False


def test_a_dropped_exit_method_releases_nothing(db, name):
    lock = db.lock(name)
    leave = lock.__exit__
    held = lock.__enter__()
    del leave
    with contextlib.ExitStack() as stack:
        second = stack.enter_context(db.lock(f"{name}/2"))
        gc.collect()
        assert lock.check_token(held.token) and held.remaining and second.remaining
    lock.__exit__(None, None, None)
    assert is_free(db, name) and is_free(db, f"{name}/2")


def test_a_collected_generator_holds_its_lock_until_its_block_ends(db, name):
    seen = []

    def generator(_cycle):
        with db.lock(name) as held:
            try:
                yield
            finally:
                seen.append(db.lock(name).check_token(held.token) and held.remaining > 0)

    cycle = []
    cycle.append(generator(cycle))
    next(cycle[0])
    del cycle
    gc.collect()
    assert seen == [True] and is_free(db, name)


def test_new_requests_wait_while_many_cancelled_ones_are_ended(proxy, other, name):
    async def main():
        async with aio.Client(proxy.endpoint, ttl=300, timeout=2) as db:
            waiters = [asyncio.ensure_future(db.lock(name).acquire()) for _ in range(ABANDONED_MAX)]
            await asyncio.to_thread(eventually, lambda: len(lock.inspect().waiters) == ABANDONED_MAX)
            proxy.hold_requests = ("/v1/sessions/end-acquisitions",)
            for waiter in waiters:
                waiter.cancel()
            await asyncio.wait(waiters)

            patient = asyncio.ensure_future(db.lock(f"{name}/2").acquire())
            with pytest.raises(Unavailable, match="cancelled requests"):
                await db.lock(f"{name}/3", wait=0).acquire()
            assert not patient.done() and len(proxy.held) < ABANDONED_MAX

            proxy.hold_requests = ()
            await patient
            await asyncio.to_thread(eventually, lambda: not lock.inspect().waiters)

    lock = other.lock(name)
    with lock:
        asyncio.run(main())
