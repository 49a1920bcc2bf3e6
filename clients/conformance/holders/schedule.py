"""Draws random episodes from a seed, and prefers combinations that have not been drawn yet."""

import itertools
import random
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from .drivers import MULTI_LOCK_DRIVERS
from .proxy import LINK_FAULTS

CLIENT_FAULTS = ("none", "pause-driver", *LINK_FAULTS)
PHASES = ("requesting", "waiting", "unread", "holding", "asked", "converting", "releasing")
DURATIONS = ("below-timeout", "below-ttl", "above-ttl")
LOCK_ACTIONS = ("finish", "cancel", "kill", "request-release", "break")
#: The actions that apply to each mode.
ACTIONS = {
    "exclusive": LOCK_ACTIONS,
    "shared": LOCK_ACTIONS,
    "two-locks": LOCK_ACTIONS,
    "permits": (*LOCK_ACTIONS, "reduce-capacity"),
    "term": ("finish", "cancel", "kill", "depose", "transfer", "preempt"),
}

Pair = tuple[str, str]


class Plan(NamedTuple):
    driver: str
    mode: str
    phase: str
    action: str
    fault: str
    duration: str

    def is_feasible(self) -> bool:
        if self.phase == "converting":
            return self.driver == "rust" and self.mode in ("exclusive", "shared")
        if self.mode == "two-locks":
            return self.driver in MULTI_LOCK_DRIVERS
        # Leaders are asked to hand over by the actions `transfer` and `preempt`.
        return (self.phase, self.mode) != ("asked", "term")

    def pairs(self) -> set[Pair]:
        return set(itertools.combinations(self, 2))


class Schedule:
    """An endless sequence of plans with the given faults, which depends only on the seed."""

    def __init__(self, seed: int, drivers: Iterable[str], faults: Sequence[str]) -> None:
        self.random = random.Random(f"{seed} {faults}")
        self.plans: dict[Pair, list[Plan]] = {}
        self.feasible: set[Pair] = set()
        self.undrawn: set[Pair] = set()

        for driver, mode, phase, fault, duration in itertools.product(
            drivers, ACTIONS, PHASES, faults, DURATIONS
        ):
            for action in ACTIONS[mode]:
                plan = Plan(driver, mode, phase, action, fault, duration)
                if plan.is_feasible():
                    self.plans.setdefault((fault, duration), []).append(plan)
                    self.feasible |= plan.pairs()
        self.turns = itertools.cycle(self.random.sample(list(self.plans), len(self.plans)))

    def draw(self, count: int) -> list[Plan]:
        """Return plans that have the same fault and duration."""
        choices = self.plans[next(self.turns)]
        plans = []
        for _ in range(count):
            self.undrawn = self.undrawn or set(self.feasible)
            plan = max(self.random.choices(choices, k=100), key=lambda one: len(one.pairs() & self.undrawn))
            self.undrawn -= plan.pairs()
            plans.append(plan)
        return plans
