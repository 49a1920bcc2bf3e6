"""Runs a node that stands and votes with a fixed rank, to show that the test then loses rows."""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
import database
import node

#: Above the ranks of all terms, as the test waits for standbys to reach the current one.
RANK = 2**62

database.Database.rank = lambda self: RANK if self.role else None
node.main()
