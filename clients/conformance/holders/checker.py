"""Checks safety over the intervals in which user code ran.

A grant is active from `enter` until `exit` or the last deadline that its handle reported, whichever
comes first. A slow machine can only shorten that interval, so it causes no false finding.
"""

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass

from .history import Finding, History


@dataclass(frozen=True)
class Interval:
    """The time for which a job held one name in one mode. Empty if `end` is before `start`."""

    job: str
    name: str
    mode: str
    permits: int
    token: int
    start: float
    end: float

    def __str__(self) -> str:
        return f"{self.job} ({self.mode}, token {self.token})"

    def conflicts(self, other: Interval) -> bool:
        compatible = self.mode == other.mode and self.mode in ("shared", "permits")
        return self.name == other.name and self.job != other.job and not compatible


def check(history: History) -> list[Finding]:
    entered = sorted(intervals(history), key=lambda interval: interval.start)
    active = [interval for interval in entered if interval.start <= interval.end]
    return [
        *exclusion(active),
        *capacity(history, active),
        *stale_starts(history, entered),
        *delays(history, entered),
        *handles(history),
        *late_writes(history, entered),
        *sets(history),
    ]


def intervals(history: History) -> Iterator[Interval]:
    for job, request in history.requests.items():
        # Code that never checks its handle also ticks after a loss, with no time left.
        ticks = [tick for tick in history.of(job, "tick") if not request.oblivious or tick.until > tick.time]
        deadline = max((tick.until for tick in ticks), default=-math.inf)
        end = min([deadline, *(event.time for event in history.of(job, "exit", "excused"))])
        modes = {"enter": request.mode, "downgrade": "shared", "upgrade": "exclusive"}

        for event in reversed(history.of(job, *modes)):
            for name in request.names:
                yield Interval(job, name, modes[event.kind], request.permits, event.token, event.time, end)
            end = min(end, event.time)


def exclusion(active: list[Interval]) -> Iterator[Finding]:
    for first, second in itertools.combinations(active, 2):
        if not first.conflicts(second):
            continue

        if second.start < first.end:
            seconds = min(first.end, second.end) - second.start
            yield Finding("overlap", f"{first} and {second} ran together for {seconds:.3f} s")
        elif second.token <= first.token:
            yield Finding("token", f"{second} ran after {first}")


def capacity(history: History, active: list[Interval]) -> Iterator[Finding]:
    """Check that the permits in use fit the capacity under which the newest of them were granted."""
    holders = [interval for interval in active if interval.mode == "permits"]
    for new in holders:
        others = [one for one in holders if one is not new and one.name == new.name]
        running = [new, *(one for one in others if one.start <= new.start < one.end)]
        newest = max(one.token for one in running)
        limit = [int(event.text) for event in history.of("", "capacity") if event.token < newest][-1]

        used = sum(one.permits for one in running)
        if used > limit:
            yield Finding("capacity", f"{used} of {limit} permits were in use when {new} started")


def stale_starts(history: History, entered: list[Interval]) -> Iterator[Finding]:
    """Find code that started although its successor had done so before the grant was even read."""
    for stale, successor in itertools.permutations(entered, 2):
        if stale.conflicts(successor) and stale.token < successor.token:
            unread = any(successor.start < event.time for event in history.of(stale.job, "unread"))
            if unread and not history.of(stale.job, "excused"):
                yield Finding("stale-start", f"{stale} started after {successor}")


def delays(history: History, entered: list[Interval]) -> Iterator[Finding]:
    for delay, interval in itertools.product(history.of("", "delay"), entered):
        if interval.name == delay.text and interval.token >= delay.token and interval.start < delay.until:
            yield Finding("delay", f"{interval} started {delay.until - interval.start:.3f} s early")


def handles(history: History) -> Iterator[Finding]:
    for job in history.requests:
        kinds = [event.kind for event in history.of(job, "lost", "tick")]
        if "lost" in kinds[:-1]:
            yield Finding("revived", f"a check of {job} passed after one had failed")

        for crash in history.of(job, "crash"):
            yield Finding("crash", f"{job}: {crash.text}")


def late_writes(history: History, entered: list[Interval]) -> Iterator[Finding]:
    """Find writes that succeeded after a conflicting grant, whose token is its revision."""
    for writer, successor in itertools.permutations(entered, 2):
        if writer.conflicts(successor):
            for write in history.of(writer.job, "wrote"):
                if writer.token < successor.token < write.token:
                    yield Finding("unfenced", f"{writer} wrote at revision {write.token}, after {successor}")


def sets(history: History) -> Iterator[Finding]:
    """Check that a set has the elements whose writes were acknowledged, and none that was refused."""
    for job in history.requests:
        for final in history.of(job, "set"):
            is_present = job in final.text.split()
            if is_present and history.of(job, "refused"):
                yield Finding("refused-write", f"the write of {job} was refused, but is in the set")
            if not is_present and any(write.token <= final.token for write in history.of(job, "wrote")):
                yield Finding("lost-write", f"the write of {job} was acknowledged, but is not in the set")
