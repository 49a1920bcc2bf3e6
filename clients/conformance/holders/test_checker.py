"""Each rule of the checker, with a history that breaks it and a similar one that does not."""

import unittest

from .checker import check
from .history import Event, History, Request


def ran(job: str, token: int, start: float, end: float, deadline: float = 99) -> list[Event]:
    return [
        Event(start, job, "enter", token),
        Event(start, job, "tick", until=deadline),
        Event(end, job, "exit"),
    ]


def rules(events: list[Event], **requests: Request) -> list[str]:
    defaults = {event.job: Request(("x",)) for event in events if event.job}
    return [finding.rule for finding in check(History({**defaults, **requests}, events))]


SHARED = Request(("x",), "shared")
OVERLAPPING = ran("a", 1, 0, 5) + ran("b", 2, 4, 6)


class CheckerTest(unittest.TestCase):
    def test_exclusive_grants_and_terms_must_not_overlap(self) -> None:
        term = Request(("x",), "term")
        assert rules(OVERLAPPING) == ["overlap"]
        assert rules(OVERLAPPING, a=term, b=term) == ["overlap"]
        assert rules(ran("a", 1, 0, 3) + ran("b", 2, 4, 6)) == []

    def test_readers_conflict_only_with_writers(self) -> None:
        assert rules(OVERLAPPING, a=SHARED) == ["overlap"]
        assert rules(OVERLAPPING, a=SHARED, b=SHARED) == []

    def test_each_name_of_a_request_counts(self) -> None:
        assert rules(OVERLAPPING, a=Request(("y", "x"))) == ["overlap"]
        assert rules(OVERLAPPING, a=Request(("y", "z"))) == []

    def test_lost_grant_stays_active_until_its_deadline(self) -> None:
        rest = [Event(1, "a", "lost"), *ran("b", 2, 4, 6)]
        assert rules(ran("a", 1, 0, 9, deadline=5) + rest) == ["overlap"]
        assert rules(ran("a", 1, 0, 9, deadline=3) + rest) == []

    def test_excuse_does_not_cover_an_earlier_overlap(self) -> None:
        assert rules([*OVERLAPPING, Event(4.5, "a", "excused")]) == ["overlap"]
        assert rules([*OVERLAPPING, Event(3, "a", "excused")]) == []

    def test_conversions_change_the_mode(self) -> None:
        downgraded = [*OVERLAPPING, Event(3, "a", "downgrade", 1)]
        assert rules([*downgraded, Event(4.5, "a", "upgrade", 3)], b=SHARED) == ["overlap"]
        assert rules(downgraded, b=SHARED) == []

    def test_tokens_must_grow(self) -> None:
        assert rules(ran("a", 2, 0, 1) + ran("b", 1, 2, 3)) == ["token"]
        assert rules(ran("a", 2, 0, 1) + ran("b", 2, 2, 3)) == ["token"]

    def test_reduced_capacity_limits_only_later_grants(self) -> None:
        permits = Request(("x",), "permits", permits=2)
        events = [Event(0, "", "capacity", 0, text="4"), *OVERLAPPING]
        assert rules([*events, Event(1, "", "capacity", 1, text="3")], a=permits, b=permits) == ["capacity"]
        assert rules([*events, Event(1, "", "capacity", 3, text="3")], a=permits, b=permits) == []

    def test_late_start_is_legal_only_if_the_grant_may_have_been_read_in_time(self) -> None:
        events = [*ran("b", 2, 4, 6), Event(8, "a", "enter", 1), Event(8, "a", "lost")]
        assert rules([*events, Event(7, "a", "unread")]) == ["stale-start"]
        assert rules([*events, Event(3, "a", "unread")]) == []

    def test_delay_applies_to_later_grants(self) -> None:
        delay = Event(1, "", "delay", 5, until=3, text="x")
        assert rules([delay, *ran("a", 5, 2, 9)]) == ["delay"]
        assert rules([delay, *ran("a", 4, 2, 9)]) == []
        assert rules([delay, *ran("a", 6, 4, 9)]) == []

    def test_failed_check_is_final(self) -> None:
        events = [*ran("a", 1, 0, 9), Event(1, "a", "lost")]
        assert rules([*events, Event(2, "a", "tick", until=5)]) == ["revived"]
        assert rules(events) == []

    def test_write_must_precede_the_next_grant(self) -> None:
        events = ran("a", 3, 0, 1) + ran("b", 6, 2, 3)
        assert rules([*events, Event(4, "a", "wrote", 7)]) == ["unfenced"]
        assert rules([*events, Event(4, "a", "wrote", 7), Event(1, "a", "excused")]) == ["unfenced"]
        assert rules([*events, Event(4, "a", "wrote", 5), Event(2, "b", "wrote", 7)]) == []

    def test_acknowledged_element_must_be_in_every_later_set(self) -> None:
        wrote = Event(1, "a", "wrote", 5)
        assert rules([wrote, Event(2, "a", "set", 5, text=" ab")]) == ["lost-write"]
        assert rules([wrote, Event(2, "a", "set", 5, text=" a b")]) == []
        assert rules([wrote, Event(2, "a", "set", 4, text=" b")]) == []

    def test_refused_element_must_not_be_in_the_set(self) -> None:
        present = Event(2, "a", "set", 5, text=" a")
        assert rules([Event(1, "a", "refused"), present]) == ["refused-write"]
        assert rules([Event(1, "a", "unsure"), present]) == []
        assert rules([Event(1, "a", "refused"), Event(2, "a", "set", 5, text=" b")]) == []
