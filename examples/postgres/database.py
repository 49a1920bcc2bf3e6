"""Keeps PostgreSQL in one of three roles: detached, following or primary. Knows nothing of Tenure."""

from __future__ import annotations

import contextlib
import logging
import shutil
import threading
import time

from processes import DatabaseError, Server

DETACH_SECONDS_MAX = 2
START_SECONDS_MAX = 60
#: A rank has an epoch above these bits, and an LSN in them.
LSN_BITS = 46

#: The latest term in this copy's WAL. It continues the WAL of the term `source` from `lsn` on.
SCHEMA = "CREATE TABLE tenure_term AS SELECT 0::int8 AS epoch, 0::int8 AS source, 0::int8 AS lsn"
POSITION = "SELECT epoch, pg_last_wal_replay_lsn() - '0/0' FROM tenure_term"
IS_DETACHED = """
    SELECT 1 FROM pg_stat_activity WHERE wait_event = 'RecoveryRetrieveRetryInterval'
    AND current_setting('primary_conninfo') = '' AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver)
    AND pg_last_wal_replay_lsn() >= coalesce(pg_last_wal_receive_lsn(), '0/0')"""

log = logging.getLogger("database")


def conninfo(address: str) -> str:
    host, port = address.split(":")
    return f"host={host} port={port} keepalives_idle=5 keepalives_interval=1"


class Database:
    """One node's copy of the database. The caller makes one change of role at a time."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.data = server.directory / "data"
        self.role = ""

    @property
    def exists(self) -> bool:
        return (self.data / "source").exists()

    @property
    def source(self) -> int:
        """The term whose primary this database last was or followed."""
        return int((self.data / "source").read_text()) if self.exists else 0

    def create(self) -> None:
        """Create an empty database, which the first primary's will replace."""
        empty = self.server.directory / "empty"
        shutil.rmtree(empty, ignore_errors=True)
        self.server.run("initdb", "--auth=trust", "--username=postgres", "--encoding=UTF8", "empty")
        self.server.run("postgres", "--single", "-D", "empty", "postgres", stdin=SCHEMA)
        self.server.write("empty/source", "0")
        empty.rename(self.data)

    def rank(self) -> int | None:
        """Return how far the WAL is replayed: a later term counts first, and then the LSN."""
        if not self.role:
            return None
        epoch, lsn = self.server.query(POSITION)
        return epoch << LSN_BITS | lsn

    def detach(self) -> int:
        """Stop receiving WAL, replay the rest, and return the final rank."""
        if self.role == "following":
            self.server.configure()

        # If the WAL ends within a record, only a restart shows that the replay is complete.
        if not (self.role and self.wait_for(IS_DETACHED, DETACH_SECONDS_MAX)):
            self.stop()
            self.server.start()
            if not self.wait_for(IS_DETACHED, START_SECONDS_MAX):
                raise DatabaseError(f"PostgreSQL did not start; see {self.server.log}")

        # While the agent hung, PostgreSQL may have received a later term from the same address.
        epoch, lsn = self.server.query(POSITION)
        if epoch > self.source:
            self.server.write("data/source", str(epoch))
        self.role = "detached"
        return epoch << LSN_BITS | lsn

    def promote(self, epoch: int) -> int:
        """Make a detached database the primary. Return an LSN after the record of the term's start."""
        update = f"UPDATE tenure_term SET epoch = {epoch}, source = {self.source}"
        self.role = ""
        self.server.write("data/source", str(epoch))
        self.server.query("SELECT pg_promote()::int")

        (start,) = self.server.query(
            f"SET synchronous_commit = local; BEGIN; {update}, lsn = pg_last_wal_replay_lsn() - '0/0';"
            "COMMIT; SELECT pg_current_wal_flush_lsn() - '0/0'"
        )
        return start

    def allow_commits(self, epoch: int, start: int) -> bool:
        """Let the term's standbys complete commits, if one has its start. Return whether one has.

        Before that, a standby could acknowledge a commit, and still have the rank of an earlier term.
        """
        has_start = f"application_name = 'term{epoch}' AND flush_lsn - '0/0' >= {start}"
        if not self.server.query(f"SELECT 1 FROM pg_stat_replication WHERE {has_start}"):
            return False

        # Commits that already wait are released only by a standby's next response.
        self.server.configure(standbys=f"term{epoch}")
        self.server.query("SET synchronous_commit = local; UPDATE tenure_term SET epoch = epoch")
        log.info("PostgreSQL is the primary of term %d", epoch)
        return True

    def count_standbys(self, epoch: int) -> list[int]:
        """Return how many nodes stream from this primary, and how many connections copy it."""
        streams = f"count(*) FILTER (WHERE application_name = 'term{epoch}')"
        copies = "count(*) FILTER (WHERE application_name = 'copy')"
        return self.server.query(f"SELECT {streams}, {copies} FROM pg_stat_replication")

    def read_fork(self, primary: str, epoch: int) -> list[int]:
        """Return the term that a primary continues, and the LSN at which it does."""
        sql = f"SELECT source, lsn FROM tenure_term WHERE epoch = {epoch} AND NOT pg_is_in_recovery()"
        if fork := self.server.query(sql, conninfo(primary)):
            return fork
        raise DatabaseError(f"{primary} is not the primary of term {epoch}")

    def follow(self, primary: str, epoch: int, fork: list[int]) -> bool:
        """Stream from a primary, if this WAL is certainly a prefix of its WAL. Return whether it is."""
        source, fork_lsn = fork
        lsn = self.detach() % 2**LSN_BITS
        if not (self.source == epoch or (self.source == source != 0 and lsn <= fork_lsn)):
            return False

        self.server.write("data/source", str(epoch))
        self.role = "following"
        self.server.configure(primary=f"{conninfo(primary)} application_name=term{epoch}")
        log.info("PostgreSQL follows %s in term %d", primary, epoch)
        return True

    def receiver(self) -> list[int]:
        """Return the process ID of the WAL receiver, if it streams."""
        return self.server.query("SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'")

    def copy(self, primary: str, cancelled: threading.Event) -> None:
        """Copy a primary's database beside this one. The copy's name lets it complete no commit."""
        log.info("copying the database from %s", primary)
        self.stop_copy()
        for leftover in ("new", "old"):
            shutil.rmtree(self.server.directory / leftover, ignore_errors=True)

        origin = f"{conninfo(primary)} application_name=copy"
        copy = self.server.spawn("pg_basebackup", "--checkpoint=fast", "--no-sync", "-D", "new", "-d", origin)
        while copy.poll() is None:
            if cancelled.wait(0.05):
                copy.kill()
                copy.wait()

        if copy.returncode != 0:
            self.stop_copy()
            raise DatabaseError(f"the copy was cancelled or has failed; see {self.server.log}")
        self.server.run("initdb", "--sync-only", "new")

    def stop_copy(self) -> None:
        self.server.kill_all("pg_basebackup", ".")

    def use_copy(self, epoch: int) -> None:
        """Replace the data with the copy from a term, unless it has reached a later term meanwhile."""
        if self.source <= epoch:
            self.stop()
            if self.data.exists():
                self.data.rename(self.server.directory / "old")
            (self.server.directory / "new").rename(self.data)

    def stop(self) -> None:
        self.role = ""
        self.server.stop()

    def wait_for(self, sql: str, seconds: float) -> bool:
        """Return whether a query selects a row in time."""
        give_up = time.monotonic() + seconds
        while self.server.is_running and time.monotonic() < give_up:
            with contextlib.suppress(DatabaseError):
                if self.server.query(sql):
                    return True
            time.sleep(0.05)
        return False
