"""The record of an episode: what each job requested, and what happened when."""

import time
from dataclasses import dataclass, field


def now() -> float:
    """Read the clock that all processes of the test share."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Finding(Exception):
    """A violation of the contract."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule


class Inconclusive(Exception):
    """The episode missed the situation that it tests, for a legal reason such as a lost session."""


def require(condition: object, rule: str, text: str) -> None:
    if not condition:
        raise Finding(rule, text)


def assume(condition: object, text: str) -> None:
    if not condition:
        raise Inconclusive(text)


@dataclass(frozen=True)
class Request:
    """What a job acquires, and how its user code behaves."""

    names: tuple[str, ...]
    #: `exclusive`, `shared`, `permits` or `term`.
    mode: str = "exclusive"
    permits: int = 2
    delay: int = 0
    candidate: str = "candidate"
    priority: int = 0
    #: Seconds for which the code continues after a loss or a cancellation.
    linger: float = 0
    #: Rust: use `Lock::run`, which offers neither conversions nor requests to release.
    scoped: bool = False
    #: Blocking Python: run in the main thread, which a cancellation can interrupt.
    foreground: bool = False
    #: Python and Node: the first such job to start its code pauses the whole process.
    freeze: bool = False
    #: Libraries: read the set in the key `names[0]`, and so many seconds later write it back with the
    #: job's id added, under the guard.
    write_after: float | None = None
    #: Blocking Python: omit the guard from that write.
    unguarded: bool = False
    #: Libraries: never look for a signal, and ignore interruptions. After `finish`, write the key
    #: `names[0]` under the guard. A `tick` without a check comes first and last.
    oblivious: bool = False
    #: Libraries, for a term: do not listen for handovers.
    deaf: bool = False
    #: Libraries, for a lock: hold a bare handle, which the job itself releases at its end.
    bare: bool = False
    #: Run as a scheduled job with retries, for this slot in Unix seconds.
    slot: int = 0


@dataclass(frozen=True)
class Event:
    """An event of a driver (see README.md) or of the orchestrator.

    The checker reads these events of the orchestrator:

    - `excused`: from now on, a documented exception applies to the job.
    - `unread`: the job cannot have read its grant before now.
    - `delay`: the lock `text` has a delay from revision `token` on, at least up to `until`.
    - `capacity`: after revision `token`, the semaphore has `text` permits.
    - `set`: at revision `token`, the key to which the job writes has the value `text`.
    """

    time: float
    job: str
    kind: str
    token: int = 0
    until: float = 0
    text: str = ""


@dataclass
class History:
    requests: dict[str, Request] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)

    def note(self, kind: str, text: str = "", job: str = "") -> None:
        self.events.append(Event(now(), job, kind, text=text))

    def of(self, job: str, *kinds: str) -> list[Event]:
        return [event for event in self.events if event.job == job and event.kind in kinds]

    def timeline(self) -> str:
        """Format the events in order, with only the last tick of each job."""
        last_ticks = {event.job: event for event in self.events if event.kind == "tick"}
        others = [event for event in self.events if event.kind != "tick"]
        events = sorted([*others, *last_ticks.values()], key=lambda event: event.time)

        lines = []
        for event in events:
            token = f" token {event.token}" if event.token else ""
            until = f" until {event.until - events[0].time:.3f}" if event.until else ""
            what = f"{event.kind}{token}{until} {event.text}"
            lines.append(f"{event.time - events[0].time:10.3f}  {event.job:20} {what}".rstrip())
        return "\n".join(lines)
