"""The environments in which episodes run, and the rounds that combine them."""

import itertools
from collections.abc import Iterable

ENVIRONMENTS = ("user", "tls", "learner", "one-name", "proxy", "quota", "threads", "recovery")

#: Any two environments occur together, and each without the other. The first two rounds have all
#: of them. A proxy hides failed members, so `user`, `learner` and `one-name` also meet every other
#: environment without it.
ROUNDS = (
    ("user", "tls", "learner", "one-name", "quota", "recovery"),
    ("tls", "one-name", "proxy", "quota", "threads"),
    ("user", "proxy", "quota", "recovery"),
    ("user", "learner", "one-name", "threads"),
    ("tls", "learner", "proxy", "threads", "recovery"),
)
#: Runs of at least this many seconds must cover every feasible pair, even on a slow machine.
COVERING_SECONDS = 1800
#: Longer runs have more rounds, so that what episodes leave behind does not fill a quota.
SECONDS_PER_ROUND = COVERING_SECONDS // len(ROUNDS)

#: A driver and two environments.
DriverPair = tuple[str, str, str]


def plan_rounds(seconds: int) -> list[tuple[str, ...]]:
    count = 2 if seconds < COVERING_SECONDS else seconds // SECONDS_PER_ROUND
    return list(itertools.islice(itertools.cycle(ROUNDS), count))


def pairs(drivers: Iterable[str], environments: Iterable[str]) -> set[DriverPair]:
    return {(kind, *pair) for pair in itertools.combinations(sorted(environments), 2) for kind in drivers}
