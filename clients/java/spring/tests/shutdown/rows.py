"""The situations in which a Spring application gets SIGTERM. Workers.java and Work.java create them."""

from __future__ import annotations

from typing import NamedTuple

THREADS = ("platform", "virtual")
#: Spring waits for a pool of platform threads, but by default not for virtual ones.
POOLED = ("platform",)


class Conflict(NamedTuple):
    """A row that the library cannot tell from another, and what it gives up for that."""

    other: str
    #: The time to exit that replaces the best of the releases.
    seconds: float
    threads: tuple[str, ...] = THREADS
    #: The kinds of thread with which work is lost.
    loses_work: tuple[str, ...] = ()


class Row(NamedTuple):
    worker: str
    state: str
    #: A further argument of the application.
    option: str = ""
    conflict: Conflict | None = None
    #: The time to exit in a row in which all releases were slow.
    seconds: float | None = None

    @property
    def name(self) -> str:
        return " ".join(filter(None, (self.worker, self.state, self.option)))

    def conflict_with(self, threads: str) -> Conflict | None:
        return self.conflict if self.conflict and threads in self.conflict.threads else None


#: A rival holds the lock at SIGTERM. In these states it never releases it, and in those soon.
BLOCKED = ("standby", "polls")
DELAYED = ("waits", "promoted")
#: The grant is revoked, and the application gets SIGTERM unless it exits by itself.
REVOKED = ("lost", "lost-exits")

ROWS = [
    Row("request", "holds"),
    Row("request", "waits"),
    Row("request", "batch"),
    Row("request", "handed-over", "connections"),
    Row("adapter", "endless"),
    Row("adapter", "waits"),
    Row("adapter", "endless", "long-task"),
    Row("adapter", "endless", "phase=0"),
    # `async` is Boot's executor with its defaults. For `awaited` and `queued`, it has await-termination.
    Row("async", "holds"),
    Row("async", "waits"),
    Row("async", "prepares"),
    Row("async", "batch"),
    Row("async", "endless", conflict=Conflict("async batch", 16, POOLED)),
    Row("async", "standby", conflict=Conflict("async waits", 11, POOLED)),
    Row("async", "polls", conflict=Conflict("async batch", 13, POOLED)),
    Row("async", "promoted", conflict=Conflict("async waits", 14, POOLED)),
    Row("async", "handed-over", "connections"),
    Row("async", "for-life", conflict=Conflict("async holds", 11, ("virtual",))),
    Row("awaited", "waits"),
    Row("awaited", "standby", conflict=Conflict("awaited waits", 11)),
    # At the end of its period, Spring interrupts virtual threads.
    Row("awaited", "endless", conflict=Conflict("a long batch or queue", 29, loses_work=("virtual",))),
    Row("queued", "batch"),
    Row("queued", "backlog"),
    Row("queued", "batch", "long-task"),
    Row("shedlock", "holds", "connections"),
    Row("shedlock", "for-life", conflict=Conflict("shedlock holds", 11, ("virtual",))),
    Row("shedlock-other", "holds", "connections"),
    Row("shedlock-other", "for-life", conflict=Conflict("shedlock-other holds", 11)),
    Row("thread", "holds", "connections"),
    Row("thread", "standby"),
    Row("thread", "endless"),
    Row("thread", "endless", "connections", Conflict("pool batch", 3, loses_work=THREADS)),
    Row("thread", "handed-over", "connections"),
    Row("thread", "for-life", conflict=Conflict("thread holds", 11)),
    Row("thread", "marked"),
    Row("thread", "abandoned", conflict=Conflict("thread handed-over", 15)),
    Row("thread", "lost"),
    Row("thread", "lost-exits"),
    Row("pool", "batch"),
    Row("pool", "backlog", "standby"),
    Row("runner", "handed-over"),
    Row("runner", "abandoned", conflict=Conflict("runner handed-over", 13)),
    Row("bean", "released-at-destruction"),
    Row("bean", "locks-at-destruction"),
    Row("listener", "holds", "connections"),
    Row("listener", "standby"),
    Row("listener", "exits", seconds=1),
    Row("listener", "lost-exits", seconds=1),
]

#: The rows of the short form, each with one kind of thread.
SHORT = {
    ("adapter endless long-task", "platform"),
    ("async endless", "platform"),
    ("async standby", "platform"),
    ("async handed-over connections", "virtual"),
    ("queued batch", "platform"),
    ("thread endless", "platform"),
    ("bean released-at-destruction", "platform"),
    ("bean locks-at-destruction", "platform"),
    ("listener lost-exits", "platform"),
}
