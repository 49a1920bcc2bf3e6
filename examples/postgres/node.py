#!/usr/bin/env python3
"""Runs a PostgreSQL node, as the primary if it is elected and as a standby otherwise.

docs/guides/elect-a-primary.md explains why no acknowledged transaction is lost.
"""

import argparse
import contextlib
import dataclasses
import logging
import re
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import tenure
from database import NAME, Database
from processes import DatabaseError, Server

ELECTION = "db/main"
GUIDE = "docs/guides/elect-a-primary.md"
TTL_SECONDS = 6
#: Limits each call, so that an outage of Tenure does not keep the primary from its checks.
CALL_SECONDS_MAX = 2
CHECK_SECONDS = 0.5
#: Lets the other nodes form a quorum without this one.
FAILED_TERM_PAUSE_SECONDS = 3
#: After this time with too few standbys, a primary resigns.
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
        self.database = Database(name, Server(directory, address))
        self.election = client.election(ELECTION)
        self.stopped = threading.Event()

        #: Held while leading, and for each other change of role, but not during a copy.
        self.role = threading.Lock()
        #: This node follows no term up to this epoch, also after a restart.
        self.promise = int((directory / "promise").read_text()) if (directory / "promise").exists() else 0
        #: The ended epoch and the rank of the latest final reading.
        self.report = (-1, 0)
        self.is_copying = False
        self.declined = ""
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
            except (DatabaseError, OSError, tenure.Error, tenure.Decline) as error:
                if str(error) != logged:
                    logged = str(error)
                    log.warning("%s: %s", task.__name__, logged.strip())
                self.stopped.wait(pause)

    def campaign(self) -> None:
        # All nodes run on one machine, so `tenure drain --host` tells them apart by their addresses.
        labels = {"host": self.database.server.host}
        self.election.run(self.lead, id=self.name, labels=labels, rank=self.rank, final_rank=self.final_rank)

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
                raise self.decline(f'it has no data; see "Lost replicas" in {GUIDE}')

            self.database.wait_for_end_of_stream()
            self.database.server.write("promise", str(ended_epoch))
            self.promise = ended_epoch
            self.report = (ended_epoch, self.database.detach())
            return self.report[1]

    def lead(self, term: tenure.Term) -> None:
        """Be the primary for this term. Return after PostgreSQL has stopped."""
        handover = threading.Event()
        term.on_handover(lambda _successor: handover.set())

        with self.role:
            ended_epoch, rank = self.report
            try:
                is_reported = ended_epoch == term.epoch - 1 and ended_epoch >= self.database.source
                if not is_reported or self.database.role != "detached" or (self.database.rank() or 0) < rank:
                    raise DatabaseError(f"refusing term {term.epoch}, because the reported data is gone")
                self.serve(term, handover)
                self.serve_without_grant(term, handover)
            finally:
                self.database.stop()

    def serve(self, term: tenure.Term, handover: threading.Event) -> None:
        """Promote the database, and serve under the grant. Raise an error if too few standbys reach it."""
        # A list from before the election could be several changes old.
        replicas = self.election.replicas()
        start = self.database.promote(term.epoch)

        in_force: list[str] = []
        published = ""
        contact = time.monotonic()
        while not handover.wait(CHECK_SECONDS if in_force else 0.05) and not term.lost:
            has_majority = self.database.has_majority(term.epoch, replicas, start)
            if has_majority and replicas != in_force:
                self.database.allow_commits(term.epoch, replicas)
                in_force = replicas
            can_commit = has_majority or self.database.has_majority(term.epoch, in_force, start)

            if can_commit or self.database.is_being_copied():
                contact = time.monotonic()
            elif time.monotonic() > contact + ALONE_SECONDS_MAX:
                raise DatabaseError(f"too few standbys have reached this primary for {ALONE_SECONDS_MAX} s")

            value = self.address if can_commit else STANDBYS_ONLY + self.address
            with contextlib.suppress(tenure.Error):
                if value != published:
                    # A request without a response may have been applied.
                    published = ""
                    term.proclaim(value)
                    published = value
                replicas = self.election.replicas() or replicas

    def serve_without_grant(self, term: tenure.Term, handover: threading.Event) -> None:
        """Stay the primary until the term is known to have ended, but refuse clients while commits are slow.

        While commits complete, a majority follows this term, so no later one can have started.
        """
        while not (self.stopped.is_set() or handover.is_set()):
            leader = self.leader
            if leader is None or leader.token != term.token:
                return
            self.database.serve_if_committing()
            time.sleep(0.2)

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
                if not self.database.is_slot_taken(leader.value):
                    return

    def check_epoch(self) -> None:
        """Decline if the election has forgotten terms, because their numbers would repeat."""
        known = max(self.promise, self.database.source)
        with self.election.observe() as events:
            current = next(events).epoch

        if current < known:
            raise self.decline(
                f"the election is at epoch {current}, but this node has seen epoch {known}; run"
                f" `tenure policy election {ELECTION} --after-epoch {known}`, with the greatest epoch of"
                " any node"
            )

    def decline(self, reason: str) -> tenure.Decline:
        """Log a new reason, and return the exception by which `tenure why` and `tenure doctor` show it."""
        if reason != self.declined:
            self.declined = reason
            log.warning("declining, because %s", reason)
        return tenure.Decline(reason)


def main() -> None:
    parser = argparse.ArgumentParser(description="Run a PostgreSQL node.")
    parser.add_argument("name", help="the candidate's ID, as in the election's list of replicas")
    parser.add_argument("address", help="HOST:PORT for PostgreSQL, on loopback")
    parser.add_argument("directory", type=Path, help="where to keep the data and PostgreSQL's log")
    options = parser.parse_args()
    if not re.fullmatch(NAME, options.name):
        parser.error(f"the name must be up to 40 lowercase letters, digits, - and _, got {options.name!r}")
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s {options.name}: %(message)s")

    with tenure.Client(ttl=TTL_SECONDS, timeout=CALL_SECONDS_MAX) as client:
        node = Node(options.name, options.address, options.directory.resolve(), client)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: node.stop())
        node.run()


if __name__ == "__main__":
    main()
