#!/usr/bin/env python3
"""Runs one of three PostgreSQL nodes, as the primary if it is elected and as a standby otherwise.

docs/elect-a-primary.md explains why no acknowledged transaction is lost.
"""

from __future__ import annotations

import argparse
import dataclasses
import logging
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import tenure
from database import Database
from processes import DatabaseError, Server
from quorum import ensure_replicas

ELECTION = "db/main"
GUIDE = "docs/elect-a-primary.md"
#: Each commit is on two of them, so the quorum is their majority.
REPLICAS = ["n1", "n2", "n3"]
TTL_SECONDS = 6
CHECK_SECONDS = 0.5
#: Lets the other nodes form a quorum without this one.
FAILED_TERM_PAUSE_SECONDS = 3
#: After this time without replication, a primary resigns.
ALONE_SECONDS_MAX = 15
#: After this time without replication, a standby copies the database.
STALLED_SECONDS_MAX = 8
#: Precedes the published address while no commit can complete, so that DNS does not return it.
STANDBYS_ONLY = "standbys only: "

log = logging.getLogger("node")


class Node:
    """A candidate with its database."""

    def __init__(self, name: str, address: str, directory: Path, client: tenure.Client) -> None:
        self.name = name
        self.address = address
        self.database = Database(Server(directory, address))
        self.election = client.election(ELECTION)
        self.stopped = threading.Event()

        #: Held while leading, and for each other change of role, but not during a copy.
        self.role = threading.Lock()
        #: This node follows no term up to this epoch, also after a restart.
        self.promise = int((directory / "promise").read_text()) if (directory / "promise").exists() else 0
        #: The ended epoch and the rank of the latest final reading.
        self.report = (-1, 0)
        self.is_copying = False
        self.leader: tenure.Leader | None = None
        self.leader_changed = threading.Event()

    def run(self) -> None:
        """Take part until the node is stopped."""
        for task in (self.observe, self.follow):
            threading.Thread(target=self.repeat, args=(task, CHECK_SECONDS), daemon=True).start()
        try:
            self.repeat(self.campaign, FAILED_TERM_PAUSE_SECONDS)
        finally:
            self.role.acquire()
            self.database.stop()
            self.database.stop_copy()

    def stop(self) -> None:
        self.stopped.set()
        self.election.stop()

    def repeat(self, task: Callable[[], None], pause: float) -> None:
        """Run a task until the node is stopped. Log each new error, and pause after it."""
        logged = ""
        while not self.stopped.is_set():
            try:
                task()
                logged = ""
            except (DatabaseError, OSError, tenure.Error) as error:
                if str(error) != logged:
                    logged = str(error)
                    log.warning("%s: %s", task.__name__, logged.strip())
                self.stopped.wait(pause)

    def campaign(self) -> None:
        # Fails until the cluster is reachable.
        self.election.leader()
        ensure_replicas(ELECTION, REPLICAS)
        self.election.run(self.lead, id=self.name, rank=self.rank, final_rank=self.final_rank)

    def rank(self) -> int | None:
        """Return the position. Decline during a copy, so that Tenure reports a missing standby."""
        return None if self.is_copying else self.database.rank()

    def final_rank(self, ended_epoch: int) -> int | None:
        """Leave all terms up to this one for good, and return the position. Without data, decline."""
        with self.role:
            # A slow reading must not detach the database from the next term.
            if ended_epoch < max(self.promise, self.database.source):
                self.check_epoch()
                return None

            if ended_epoch == 0 and not self.database.exists:
                self.database.create()
            if not self.database.exists:
                raise DatabaseError(f'this node has no data; see "Lost replicas" in {GUIDE}')

            self.database.server.write("promise", str(ended_epoch))
            self.promise = ended_epoch
            self.report = (ended_epoch, self.database.detach())
            return self.report[1]

    def lead(self, term: tenure.Term) -> None:
        """Be the primary for this term. The term ends after PostgreSQL has stopped."""
        stop = threading.Event()
        term.on_handover(lambda _successor: stop.set())
        term.on_lost(lambda _reason: stop.set())

        with self.role:
            ended_epoch, rank = self.report
            if ended_epoch != term.epoch - 1 or ended_epoch < self.database.source:
                raise DatabaseError(f"refusing term {term.epoch}, because {ELECTION} has no quorum")
            try:
                if self.database.role != "detached" or (self.database.rank() or 0) < rank:
                    raise DatabaseError(f"refusing term {term.epoch}, because the reported data is gone")
                self.serve(term, stop)
            finally:
                self.database.stop()

    def serve(self, term: tenure.Term, stop: threading.Event) -> None:
        """Promote the database. Raise an error when it fails, or no standby reaches it."""
        start = self.database.promote(term.epoch)

        is_open = False
        published = ""
        contact = time.monotonic()
        while not stop.wait(CHECK_SECONDS if is_open else 0.05):
            streams, copies = self.database.count_standbys(term.epoch)
            if streams or copies:
                contact = time.monotonic()
                is_open = is_open or self.database.allow_commits(term.epoch, start)
            elif time.monotonic() > contact + ALONE_SECONDS_MAX:
                raise DatabaseError(f"no standby has reached this primary for {ALONE_SECONDS_MAX} s")

            value = self.address if is_open and streams else STANDBYS_ONLY + self.address
            if value != published:
                term.proclaim(value)
                published = value

    def observe(self) -> None:
        with self.election.observe() as events:
            for _ in events:
                # Unlike an event, this read is never older than a promise that was lost with a disk.
                leader = self.election.leader()
                if leader is not None:
                    leader = dataclasses.replace(leader, value=leader.value.removeprefix(STANDBYS_ONLY))
                if leader != self.leader:
                    self.leader = leader
                    self.leader_changed.set()

    def follow(self) -> None:
        """Be a standby until the leader changes. Copy the database if it cannot stream."""
        self.leader_changed.clear()
        leader = self.leader
        if leader is None or not leader.value or leader.id == self.name:
            self.leader_changed.wait()
            return

        fork = self.database.read_fork(leader.value, leader.epoch)
        with self.role:
            if leader.epoch <= self.promise or leader.epoch < self.database.source:
                self.check_epoch()
                raise DatabaseError(f"this node has left term {leader.epoch}")
            is_following = self.database.exists and self.database.follow(leader.value, leader.epoch, fork)

        if is_following:
            self.wait_while_streaming(leader)
        if not self.leader_changed.is_set():
            self.copy(leader)

    def copy(self, leader: tenure.Leader) -> None:
        """Replace the database. Detach it first, or it could acknowledge commits that the copy lacks."""
        with self.role:
            if self.database.role == "following":
                self.database.detach()

        self.is_copying = True
        try:
            self.database.copy(leader.value, self.leader_changed)
            with self.role:
                self.database.use_copy(leader.epoch)
        finally:
            self.is_copying = False

    def wait_while_streaming(self, leader: tenure.Leader) -> None:
        """Return when the leader changes, or it responds but no longer has the WAL that this node needs."""
        receiver: list[int] = []
        contact = time.monotonic()
        while not self.leader_changed.wait(2 * CHECK_SECONDS):
            # A receiver that the primary refuses also streams for a moment.
            previous, receiver = receiver, self.database.receiver()
            if receiver and receiver == previous:
                contact = time.monotonic()
            elif time.monotonic() > contact + STALLED_SECONDS_MAX:
                self.database.read_fork(leader.value, leader.epoch)
                return

    def check_epoch(self) -> None:
        """Raise an error if the election has forgotten terms, because their numbers would repeat."""
        known = max(self.promise, self.database.source)
        with self.election.observe() as events:
            current = next(events).epoch

        if current < known:
            raise DatabaseError(
                f"{ELECTION} is at epoch {current}, but {self.name} has seen epoch {known};"
                f' see "When epochs go back" in {GUIDE}'
            )


def main() -> None:
    parser = argparse.ArgumentParser(description="Run one of three PostgreSQL nodes.")
    parser.add_argument("name", choices=REPLICAS, help="the candidate's ID")
    parser.add_argument("address", help="HOST:PORT for PostgreSQL, on loopback")
    parser.add_argument("directory", type=Path, help="where to keep the data and PostgreSQL's log")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s {options.name}: %(message)s")

    with tenure.Client(ttl=TTL_SECONDS) as client:
        node = Node(options.name, options.address, options.directory.resolve(), client)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: node.stop())
        node.run()


if __name__ == "__main__":
    main()
