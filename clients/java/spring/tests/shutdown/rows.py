"""The situations in which a Spring application gets SIGTERM. Workers.java and Work.java create them."""

from dataclasses import KW_ONLY, dataclass

THREADS = ("platform", "virtual")


@dataclass(frozen=True)
class Row:
    worker: str
    state: str
    #: A further argument of the application.
    option: str = ""
    _: KW_ONLY
    #: The worst result that passes, written as the table prints it.
    expected: str
    #: The same for virtual threads, if it differs.
    virtual: str = ""
    #: A row that the library cannot tell from this one, for which it gives up time or work here.
    yields_to: str = ""

    @property
    def name(self) -> str:
        return " ".join(filter(None, (self.worker, self.state, self.option)))

    def expected_with(self, threads: str) -> str:
        return self.virtual if threads == "virtual" and self.virtual else self.expected


#: A rival holds the lock at SIGTERM. In these states it never releases it, and in those soon.
BLOCKED = ("standby", "polls")
DELAYED = ("waits", "promoted")
#: The grant is revoked, and the application gets SIGTERM unless it exits by itself.
REVOKED = ("lost", "lost-exits")

ROWS = [
    Row("request", "holds", expected="2"),
    Row("request", "waits", expected="5"),
    Row("request", "batch", expected="5"),
    Row("request", "handed-over", "connections", expected="2"),
    Row("adapter", "endless", expected="3"),
    Row("adapter", "waits", expected="5"),
    Row("adapter", "endless", "long-task", expected="11"),
    Row("adapter", "endless", "phase=0", expected="3"),
    # `async` is Boot's executor with its defaults. For `awaited` and `queued`, it has await-termination.
    # Spring waits for a pool of platform threads, but by default not for virtual ones.
    Row("async", "holds", expected="2"),
    Row("async", "waits", expected="5", virtual="lost 1"),
    Row("async", "prepares", expected="17", virtual="lost 0"),
    Row("async", "batch", expected="5", virtual="lost 1"),
    Row("async", "endless", expected="16", virtual="4", yields_to="async batch"),
    Row("async", "standby", expected="11", virtual="0", yields_to="async waits"),
    Row("async", "polls", expected="13", virtual="1", yields_to="async batch"),
    Row("async", "promoted", expected="14", virtual="1", yields_to="async waits"),
    Row("async", "handed-over", "connections", expected="2"),
    Row("async", "for-life", expected="10", yields_to="async holds"),
    Row("awaited", "waits", expected="5"),
    Row("awaited", "standby", expected="11", yields_to="awaited waits"),
    # At the end of its period, Spring interrupts virtual threads.
    Row("awaited", "endless", expected="29", virtual="lost 29", yields_to="a long batch or queue"),
    Row("queued", "batch", expected="5"),
    Row("queued", "backlog", expected="16"),
    Row("queued", "batch", "long-task", expected="10"),
    Row("shedlock", "holds", "connections", expected="2"),
    Row("shedlock", "for-life", expected="10", yields_to="shedlock holds"),
    Row("shedlock-other", "holds", "connections", expected="2"),
    Row("shedlock-other", "for-life", expected="11", yields_to="shedlock-other holds"),
    Row("thread", "holds", "connections", expected="2"),
    Row("thread", "standby", expected="0"),
    Row("thread", "endless", expected="3"),
    Row("thread", "endless", "connections", expected="lost 3", yields_to="pool batch"),
    Row("thread", "handed-over", "connections", expected="2"),
    Row("thread", "for-life", expected="11", yields_to="thread holds"),
    Row("thread", "marked", expected="0"),
    Row("thread", "abandoned", expected="15", yields_to="thread handed-over"),
    Row("thread", "lost", expected="1"),
    Row("thread", "lost-exits", expected="1"),
    Row("pool", "batch", expected="5"),
    Row("pool", "backlog", "standby", expected="33", virtual="17"),
    Row("runner", "handed-over", expected="2"),
    Row("runner", "abandoned", expected="13", yields_to="runner handed-over"),
    Row("bean", "released-at-destruction", expected="0"),
    Row("bean", "locks-at-destruction", expected="2"),
    Row("listener", "holds", "connections", expected="2"),
    Row("listener", "standby", expected="0"),
    Row("listener", "exits", expected="1"),
    Row("listener", "lost-exits", expected="1"),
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
