"""The rounds cover what the short and the long form promise."""

import itertools
import unittest

from .environments import COVERING_SECONDS, ENVIRONMENTS, plan_rounds


class Rounds(unittest.TestCase):
    def test_shortest_run_has_every_environment(self) -> None:
        self.assertEqual(set(itertools.chain(*plan_rounds(0))), set(ENVIRONMENTS))

    def test_long_form_has_each_environment_with_and_without_each_other(self) -> None:
        for first, second in itertools.permutations(ENVIRONMENTS, 2):
            together = {second in one for one in plan_rounds(COVERING_SECONDS) if first in one}
            self.assertEqual(together, {True, False}, (first, second))
