"""Clients that write all the time, and the checks of what the nodes have acknowledged to them."""

import itertools
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from deployment import UNAVAILABLE, Deployment, Node, wait_for

WRITE_PAUSE_SECONDS = 0.02
RETRY_PAUSE_SECONDS = 0.1


@dataclass(frozen=True)
class Row:
    """An acknowledged write. Times are of the monotonic clock."""

    id: int
    client: str
    node: str
    epoch: int
    sent: float
    acknowledged: float


class Writers:
    """One client per node, which ignores the election, one with the DNS name, and one with all hosts."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.rows: list[Row] = []
        #: The client and the time of each connection that has failed.
        self.failures: list[tuple[str, float]] = []
        self.ids = itertools.count()
        self.stopped = threading.Event()

    def start(self, primary: Node) -> None:
        primary.prepare()
        for client in ("dns", "hosts", *(node.name for node in self.deployment.all_nodes)):
            threading.Thread(target=self.keep_writing, args=(client,), daemon=True).start()

    def keep_writing(self, client: str) -> None:
        while not self.stopped.wait(RETRY_PAUSE_SECONDS):
            try:
                if found := self.connect(client):
                    self.write_on(client, *found)
            except UNAVAILABLE:
                self.failures.append((client, time.monotonic()))

    def connect(self, client: str) -> tuple[Node, Any] | None:
        nodes = self.deployment.all_nodes
        if client == "hosts":
            return nodes[0].connect_to_any(nodes)
        node = self.deployment.resolve_primary() if client == "dns" else self.deployment.node(client)
        return (node, node.connect()) if node and node.agent else None

    def write_on(self, client: str, node: Node, opened: Any) -> None:
        with opened as connection:
            while not self.stopped.wait(WRITE_PAUSE_SECONDS):
                # The search may have led to a former primary, so repeat it.
                if not self.write(client, node, connection) and client != node.name:
                    break

    def write(self, client: str, node: Node, connection: Any) -> bool:
        """Insert a row, and return whether the node has acknowledged it."""
        row_id = next(self.ids)
        sent = time.monotonic()
        epoch = node.write(connection, row_id)
        if epoch is None:
            self.stopped.wait(RETRY_PAUSE_SECONDS)
            return False

        self.rows.append(Row(row_id, client, node.name, epoch, sent, time.monotonic()))
        return True

    def wait_for_row(self, subject: str, matches: Callable[[Row], bool]) -> Row:
        """Return the first acknowledged row that matches."""
        return wait_for(subject, lambda: next(filter(matches, self.rows), None))

    def check_none_lost(self, primary: Node) -> None:
        acknowledged = {row.id for row in self.rows.copy()}
        lost = acknowledged - primary.read()
        assert not lost, f"{primary.name} lacks {len(lost)} of {len(acknowledged)} acknowledged rows"

    def check_one_primary_at_a_time(self) -> None:
        """Fail if a node acknowledged a write that was sent after a later primary had acknowledged one.

        The response to an earlier write may be delayed for any time, so its arrival proves nothing.
        """
        rows = self.rows.copy()
        superseded = math.inf
        for epoch in sorted({row.epoch for row in rows}, reverse=True):
            term = [row for row in rows if row.epoch == epoch]
            nodes = {row.node for row in term}
            assert len(nodes) == 1, f"{nodes} acknowledged writes in term {epoch}"

            late = [row for row in term if row.sent > superseded]
            assert not late, f"{late[0].node} acknowledged {len(late)} writes beside a later primary"
            superseded = min(superseded, *(row.acknowledged for row in term))
