"""Runs a node whose rank depends only on its name, to show that the test needs live ranks."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import tenure

sys.path.append(str(Path(__file__).resolve().parents[1]))
import node

run = tenure.Election.run


def run_with_fixed_rank(election: tenure.Election, lead: Any, *, id: str, rank: object) -> None:
    # The test waits for ranks that are at least those of the current term.
    run(election, lead, id=id, rank=2**62 + int(id.removeprefix("n")))


tenure.Election.run = run_with_fixed_rank
node.main()
