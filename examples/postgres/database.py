"""Keeps PostgreSQL in one of three roles: detached, following or primary. Knows nothing of Tenure."""

import contextlib
import logging
import re
import shutil
import threading
import time
import zlib

from processes import DatabaseError, Server

DETACH_SECONDS_MAX = 2
PROBE_SECONDS_MAX = 2
#: Time that a primary gets to shut down before its standbys leave it.
LAST_WAL_SECONDS_MAX = 1
START_SECONDS_MAX = 60
#: A rank has an epoch above these bits, and an LSN in them.
LSN_BITS = 46
#: A node's name is part of an `application_name`, which has 63 characters and ignores case.
NAME = "[a-z0-9_-]{1,40}"

#: The latest term in this copy's WAL. It continues the WAL of the term `source` from `lsn` on.
SCHEMA = "CREATE TABLE tenure_term AS SELECT 0::int8 AS epoch, 0::int8 AS source, 0::int8 AS lsn"
POSITION = "SELECT epoch, pg_last_wal_replay_lsn() - '0/0' FROM tenure_term"
RECEIVER = "SELECT pid FROM pg_stat_wal_receiver WHERE status = 'streaming'"
TOUCH = "UPDATE tenure_term SET epoch = epoch"
END_CLIENTS = """
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"""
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

    def __init__(self, name: str, server: Server) -> None:
        self.name = name
        self.server = server
        self.data = server.directory / "data"
        self.role = ""
        #: A slot admits one sender, so a standby that reconnects cannot count twice for a commit.
        self.slot = f"{name.replace('-', '_')}_{zlib.crc32(name.encode()):08x}"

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

    def wait_for_end_of_stream(self) -> None:
        """Let a stopping primary send the rest of its WAL, so that it can rejoin without a copy."""
        if self.role == "following":
            self.wait_for(f"SELECT 1 WHERE NOT EXISTS ({RECEIVER})", LAST_WAL_SECONDS_MAX)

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

    def standbys(self, epoch: int, replicas: list[str]) -> tuple[int, list[str]]:
        """Return how many standbys form a majority with this primary, and the names of those that count."""
        others = [name for name in replicas if name != self.name]
        count = len(replicas) // 2 + 1 - (self.name in replicas)
        # No node runs under a name with other characters.
        return count, [f"term{epoch}_{name}" for name in others if re.fullmatch(NAME, name)]

    def has_majority(self, epoch: int, replicas: list[str], start: int) -> bool:
        """Return whether a majority of the replicas streams from this primary, and has the term's start.

        Before that, a standby could acknowledge a commit, and still have the rank of an earlier term.
        """
        count, names = self.standbys(epoch, replicas)
        (streams,) = self.server.query(
            f"SELECT count(DISTINCT application_name) FROM pg_stat_replication"
            f" WHERE application_name = ANY ('{{{','.join(names)}}}') AND flush_lsn - '0/0' >= {start}"
        )
        return streams >= count

    def allow_commits(self, epoch: int, replicas: list[str]) -> None:
        """Let commits complete once they are on a majority of the replicas."""
        count, names = self.standbys(epoch, replicas)
        quoted = ", ".join(f'"{name}"' for name in names)
        self.server.configure(standbys=f"ANY {count} ({quoted})" if count else "")

        # Commits that already wait are released only by a standby's next response.
        self.server.query(f"SET synchronous_commit = local; {TOUCH}")
        log.info("PostgreSQL is the primary of term %d, with the replicas %s", epoch, ",".join(replicas))

    def serve_if_committing(self) -> None:
        """Serve clients only if a commit completes in time. Standbys stay connected, so that it can again."""
        try:
            self.server.query(TOUCH, timeout=PROBE_SECONDS_MAX)
        except DatabaseError:
            log.warning("refusing clients, because no commit has completed within %d s", PROBE_SECONDS_MAX)
            self.server.admit_clients(False)
            self.server.query(END_CLIENTS)
        else:
            self.server.admit_clients(True)

    def is_being_copied(self) -> bool:
        return bool(self.server.query("SELECT 1 FROM pg_stat_replication WHERE application_name = 'copy'"))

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

        self.create_slot(primary)
        self.server.write("data/source", str(epoch))
        self.role = "following"
        self.server.configure(f"{conninfo(primary)} application_name=term{epoch}_{self.name}", self.slot)
        log.info("PostgreSQL follows %s in term %d", primary, epoch)
        return True

    def create_slot(self, primary: str) -> None:
        """Create this node's slot at a primary, unless it exists and still has its WAL."""
        own = f"FROM pg_replication_slots WHERE slot_name = '{self.slot}'"
        lost = f"{own} AND wal_status = 'lost' AND NOT active"
        drop = f"SELECT count(pg_drop_replication_slot(slot_name)) {lost}"
        create = f"SELECT count(pg_create_physical_replication_slot('{self.slot}'))"
        self.server.query(f"{drop}; {create} WHERE NOT EXISTS (SELECT {own})", conninfo(primary))

    def is_slot_taken(self, primary: str) -> bool:
        """Return whether a primary still has a sender for this node, which keeps a new one from starting."""
        sql = f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{self.slot}' AND active"
        return bool(self.server.query(sql, conninfo(primary)))

    def receiver(self) -> list[int]:
        """Return the process ID of the WAL receiver, if it streams."""
        return self.server.query(RECEIVER)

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
