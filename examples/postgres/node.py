#!/usr/bin/env python3
"""Runs one of three PostgreSQL nodes, as the primary if it is elected and as a standby otherwise.

docs/elect-a-primary.md explains why no acknowledged transaction is lost.
"""

from __future__ import annotations

import argparse
import logging
import signal
import threading
import time
from pathlib import Path

import tenure
from database import Database, DatabaseError

ELECTION = "db/main"
#: Has a key per node with `EPOCH RANK`: its final rank, and a promise to follow no earlier term.
VOTES = f"{ELECTION}/votes/"
POLL_SECONDS = 0.2
HEALTH_CHECK_SECONDS = 1
TTL_SECONDS = 6

log = logging.getLogger("node")


class Node:
    """A candidate with its database."""

    def __init__(self, name: str, database: Database, client: tenure.Client) -> None:
        self.name = name
        self.database = database
        self.kv = client.kv
        self.vote_key = f"{VOTES}{name}".encode()
        self.election = client.election(ELECTION)
        #: Held while leading, and for each step of following.
        self.role = threading.Lock()

    def run(self) -> None:
        """Take part until the election is stopped."""
        # After the first vote, a node without data must not count until it has a copy.
        if not self.database.exists and not self.kv.list(VOTES):
            self.database.create()

        threading.Thread(target=self.keep_following, daemon=True).start()
        try:
            self.election.run(self.lead, id=self.name, rank=self.database.rank)
        finally:
            self.role.acquire()
            self.database.stop()

    def lead(self, term: tenure.Term) -> None:
        """Be the primary for this term. Returning resigns, after PostgreSQL has stopped."""
        stop = threading.Event()
        term.on_handover(lambda _successor: stop.set())
        term.on_lost(lambda _reason: stop.set())

        with self.role:
            try:
                if not self.has_quorum(term, self.database.detach()):
                    log.warning("resigning, because another node is further ahead")
                    return

                self.database.promote(term.epoch)
                term.proclaim(self.database.address)
                while not stop.wait(HEALTH_CHECK_SECONDS):
                    self.database.query("SELECT 1")
            except DatabaseError as error:
                log.warning("resigning: %s", error)
            finally:
                self.database.stop()

    def has_quorum(self, term: tenure.Term, rank: int) -> bool:
        """Wait for another node's vote in this term, and return whether that node is not ahead."""
        while True:
            votes = [pair.value.split() for pair in self.kv.list(VOTES) if pair.key != self.vote_key]
            ranks = [int(other) for epoch, other in votes if int(epoch) == term.epoch]
            term.check()
            if ranks:
                return min(ranks) <= rank
            term.lost.wait(POLL_SECONDS)

    def keep_following(self) -> None:
        """Adapt the database to the election whenever this node does not lead."""
        while True:
            with self.role:
                try:
                    self.follow()
                except (DatabaseError, OSError, tenure.Error) as error:
                    log.warning("cannot follow: %s", error)
            time.sleep(POLL_SECONDS)

    def follow(self) -> None:
        """Stream from the primary. If there is none, stop streaming, and vote once there is a leader."""
        # This read is linearizable, so it never returns a term before one in which this node has voted.
        leader = self.election.leader()
        if leader and leader.value and leader.id != self.name:
            self.database.follow(leader.value, leader.epoch)
        elif self.database.exists:
            rank = self.database.detach()
            if leader:
                self.kv.put(self.vote_key, f"{leader.epoch} {rank}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Run one of three PostgreSQL nodes.")
    parser.add_argument("name", help="the candidate's ID")
    parser.add_argument("address", help="HOST:PORT for PostgreSQL, on loopback")
    parser.add_argument("directory", type=Path, help="where to keep the data and PostgreSQL's log")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format=f"%(asctime)s {options.name}: %(message)s")

    with tenure.Client(ttl=TTL_SECONDS) as client:
        node = Node(options.name, Database(options.directory.resolve(), options.address), client)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: node.election.stop())
        node.run()


if __name__ == "__main__":
    main()
