"""Reports endpoints that lead to another cluster, where other processes can get the same locks.

"Cluster IDs" in docs/internals/holder-protocol.md has the rule.
"""

from __future__ import annotations

import contextlib
import logging
import os

from .. import _threads
from .._callbacks import log
from .host import Spawn
from .members import Members
from .pool import Pool
from .probes import probe
from .timeline import Timeline


def look_for_split(members: Members, timeline: Timeline, spawn: Spawn) -> None:
    """Probe all other addresses in the background, once for each cluster ID."""
    if timeline.is_compared or not members.has_choice:
        return

    timeline.is_compared = True
    for other in members.all():
        if other is not members.current:
            spawn(_report_if_foreign(members, timeline, other))


async def _report_if_foreign(members: Members, timeline: Timeline, other: Pool) -> None:
    foreign_id = (await probe(other, timeline)).foreign_id
    if other is not members.current:
        other.close_idle()

    if foreign_id:
        _report(
            f"the endpoints lead to two clusters, which can grant the same lock: {other.address.text} is in"
            f" cluster {foreign_id:x}, but this client uses cluster {timeline.cluster_id:x};"
            " run `tenure doctor` with these endpoints"
        )


def _report(text: str) -> None:
    """Log a warning, or write it to standard error if the application has no log."""
    log.warning("%s", text)

    def write() -> None:
        # A daemon thread that holds the lock of `sys.stderr` would abort the interpreter's exit.
        with contextlib.suppress(OSError):
            os.write(2, f"tenure: {text}\n".encode())

    if all(isinstance(handler, logging.NullHandler) for handler in log.handlers + logging.root.handlers):
        # A full pipe must not block renewals.
        with contextlib.suppress(RuntimeError):
            _threads.start_native("tenure-warning", write)
