#!/usr/bin/env python3
"""Breaks, pauses and cuts off the lock client of docs/guides/http-and-grpc.md.

    lock_client.py MEMBER_PID

documents.py runs this in the page's directory and network namespace, after it has saved the code.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

TIMEOUT_S = 60
# A page takes a second, so a holder with this many does not finish by itself.
MANY_PAGES = 1000
# The page's TTL of 15 s has room for this many pages before the deadline.
PAGES_PER_TTL = 14

# Runs the unchanged program, but stops the process in its work. A signal from outside could miss
# the time between the last check and the write.
PAUSE_IN_WORK = """
import runpy, signal, time
def pause_once(seconds):
    time.sleep = sleep
    signal.raise_signal(signal.SIGSTOP)
sleep, time.sleep = time.sleep, pause_once
runpy.run_path("report.py")
"""


class Failure(Exception):
    """The client does not behave as the page says."""


def expect(condition: bool, message: str) -> None:
    if not condition:
        raise Failure(message)


def wait_until(condition: Callable[[], bool], subject: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        expect(time.monotonic() < deadline, f"timed out after {TIMEOUT_S} s while waiting for {subject}")
        time.sleep(0.05)


def tenure(*arguments: str) -> str:
    result = subprocess.run(["tenure", *arguments], capture_output=True, text=True, timeout=TIMEOUT_S)
    expect(result.returncode == 0, f"`tenure {' '.join(arguments)}` failed: {result.stderr}")
    return result.stdout.strip()


def expect_exit(client: subprocess.Popen[str], message: str) -> None:
    """Waits for a client to exit with this message, or to succeed if the message is empty."""
    wait_until(lambda: client.poll() is not None, f"the client to exit with {message!r}")
    _, errors = client.communicate()
    expect(
        errors.strip() == message and client.returncode == (1 if message else 0),
        f"expected the client to exit with {message!r}, got status {client.returncode} and {errors!r}",
    )


class Clients:
    """Runs of report.py that append to one log, which therefore shows the order of their work."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.cleanup = cleanup
        self.log = Path(cleanup.enter_context(tempfile.TemporaryDirectory())) / "log"

    def start(self, pages: int, program: tuple[str, ...] = ("report.py",)) -> subprocess.Popen[str]:
        with self.log.open("a") as output:
            command = ["venv/bin/python", "-u", *program, str(pages)]
            client = subprocess.Popen(command, stdout=output, stderr=subprocess.PIPE, text=True)
        self.cleanup.enter_context(client)
        self.cleanup.callback(client.kill)
        return client

    def start_paused(self, pages: int) -> subprocess.Popen[str]:
        """Returns a holder that SIGSTOP has paused in the work on its first page."""
        holder = self.start(pages, ("-c", PAUSE_IN_WORK))
        status = Path(f"/proc/{holder.pid}/status")
        wait_until(lambda: "(stopped)" in status.read_text(), "the holder to pause")
        return holder

    def tokens(self) -> list[int]:
        """Returns the token of each page that a client has begun, in order."""
        return [int(token) for token in re.findall(r"under token (\d+)", self.log.read_text())]

    def wait_for_pages(self, count: int) -> None:
        wait_until(lambda: len(self.tokens()) >= count, f"page {count}")

    def break_lock(self) -> None:
        tenure("break", "report", "--token", str(self.tokens()[0]))

    def expect_clean_handover(self) -> None:
        """Checks that the work did not overlap, and that the successor wrote last and released."""
        tokens = self.tokens()
        expect(tokens == sorted(tokens), f"the holder worked after its successor had started: {tokens}")
        expect(tenure("get", "report/token") == str(tokens[-1]), "the holder overwrote its successor's key")
        tenure("lock", "report", "--try", "--", "true")


def broken_holder_stops_before_its_successor_starts(clients: Clients) -> None:
    holder = clients.start(MANY_PAGES)
    clients.wait_for_pages(1)
    clients.break_lock()

    expect_exit(clients.start(3), "")
    clients.expect_clean_handover()
    expect_exit(holder, "stopped: the lock was revoked")


def broken_holder_cannot_write(clients: Clients) -> None:
    written = tenure("get", "report/token")
    holder = clients.start_paused(1)
    clients.break_lock()

    holder.send_signal(signal.SIGCONT)
    expect_exit(holder, "failed: STALE_TOKEN")
    expect(tenure("get", "report/token") == written, "the holder changed the key")

    # The holder has acknowledged the break, so a successor need not wait for the TTL.
    tenure("lock", "report", "--wait", "5s", "--", "true")


def resume_after_successor(clients: Clients, pages: int, message: str) -> None:
    # The successor gets the lock only once the paused holder's session has expired.
    holder = clients.start_paused(pages)
    expect_exit(clients.start(1), "")

    holder.send_signal(signal.SIGCONT)
    expect_exit(holder, message)
    clients.expect_clean_handover()


def paused_holder_stops_at_its_next_check(clients: Clients) -> None:
    resume_after_successor(clients, 2, "stopped: the session has ended")


def paused_holder_cannot_write(clients: Clients) -> None:
    resume_after_successor(clients, 1, "failed: STALE_TOKEN")


def holder_outlasts_its_ttl_and_stops_when_its_member_hangs(member: int, clients: Clients) -> None:
    holder = clients.start(MANY_PAGES)
    clients.wait_for_pages(PAGES_PER_TTL + 2)

    os.kill(member, signal.SIGSTOP)
    clients.cleanup.callback(os.kill, member, signal.SIGCONT)
    pages_max = len(clients.tokens()) + PAGES_PER_TTL

    wait_until(lambda: holder.poll() is not None or len(clients.tokens()) > pages_max, "the holder to stop")
    expect(len(clients.tokens()) <= pages_max, "the holder worked beyond its deadline")
    expect_exit(holder, "stopped: no renewal succeeded in time")


def main() -> None:
    scenarios: list[partial[None]] = [
        partial(broken_holder_stops_before_its_successor_starts),
        partial(broken_holder_cannot_write),
        partial(paused_holder_stops_at_its_next_check),
        partial(paused_holder_cannot_write),
        partial(holder_outlasts_its_ttl_and_stops_when_its_member_hangs, int(sys.argv[1])),
    ]
    for scenario in scenarios:
        try:
            with ExitStack() as cleanup:
                scenario(Clients(cleanup))
        except Failure as failure:
            sys.exit(f"{scenario.func.__name__}: {failure}")


if __name__ == "__main__":
    main()
