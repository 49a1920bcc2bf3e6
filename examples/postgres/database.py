"""Runs PostgreSQL in one of three roles: detached, following or primary. Knows nothing of Tenure."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

ENVIRONMENT = {"PATH": "/usr/lib/postgresql/15/bin:/usr/bin", "PGUSER": "postgres", "PGCONNECT_TIMEOUT": "5"}
#: Ends a command if this process is killed, and changes its user, as PostgreSQL refuses to run as root.
AS_POSTGRES = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.getuid() == 0 else []
SETPRIV = ["setpriv", "--pdeathsig=QUIT", *AS_POSTGRES]
COMMAND_SECONDS_MAX = 60
STOP_SECONDS_MAX = 5
#: A rank has an epoch above these bits, and an LSN in them.
LSN_BITS = 46

#: The latest term in this copy's WAL. It continues the WAL of the term `source` from `lsn` on.
SCHEMA = "CREATE TABLE tenure_term AS SELECT 0::int8 AS epoch, 0::int8 AS source, 0::int8 AS lsn"
POSITION = "SELECT epoch, pg_last_wal_replay_lsn() - '0/0' FROM tenure_term"
HAS_REPLAYED_ALL = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'RecoveryRetrieveRetryInterval'"

log = logging.getLogger("database")


class DatabaseError(Exception):
    """PostgreSQL or one of its tools has failed."""


class Database:
    """One node's PostgreSQL. Only `rank` may be called concurrently."""

    def __init__(self, directory: Path, address: str) -> None:
        self.address = address
        self.directory = directory
        self.data = directory / "data"
        self.host, self.port = address.split(":")
        self.server: subprocess.Popen[bytes] | None = None
        self.role = ""

        directory.mkdir(exist_ok=True)
        if AS_POSTGRES:
            shutil.chown(directory, "postgres")

    @property
    def exists(self) -> bool:
        return self.data.exists()

    def create(self) -> None:
        """Create an empty database, which the first primary's will replace."""
        shutil.rmtree(self.directory / "new", ignore_errors=True)
        self.run("initdb", "--auth=trust", "--username=postgres", "--encoding=UTF8", "new")
        self.run("postgres", "--single", "-D", "new", "postgres", stdin=SCHEMA)
        self.run("dd", "of=new/source", "conv=fsync", stdin="0")
        (self.directory / "new").rename(self.data)

    def rank(self) -> int | None:
        """Return how far the WAL is replayed: a later term counts first, and then the LSN."""
        if not self.role:
            return None
        epoch, lsn = self.query(POSITION)
        return epoch << LSN_BITS | lsn

    def detach(self) -> int:
        """Stop receiving WAL and serving clients, replay the rest, and return the final rank."""
        if not self.runs_as("detached"):
            self.start("detached", HAS_REPLAYED_ALL, is_standby=True, listen_addresses="")
        return self.rank() or 0

    def promote(self, epoch: int) -> None:
        """Turn a detached database into the primary of a term."""
        _, lsn = self.query(POSITION)
        source = self.source
        self.record_source(epoch)

        # No client can connect yet, so this update precedes all writes of the term in the WAL.
        self.role = ""
        self.query("SELECT pg_promote()::int")
        self.query(f"UPDATE tenure_term SET epoch = {epoch}, source = {source}, lsn = {lsn}")

        # The fence: a commit waits for a standby that follows this very term.
        self.start("primary", "SELECT 1", is_standby=False, synchronous_standby_names=f"ANY 1 (term{epoch})")

    def follow(self, primary: str, epoch: int) -> None:
        """Stream from the primary of a term. Copy its database first if this one may have diverged."""
        role = f"following {primary} in term {epoch}"
        if self.runs_as(role):
            return

        host, port = primary.split(":")
        conninfo = f"host={host} port={port} application_name=term{epoch}"
        if not (self.exists and self.can_stream_from(conninfo, epoch)):
            self.copy(conninfo)
        self.record_source(epoch)
        self.start(role, "SELECT 1", is_standby=True, primary_conninfo=conninfo)

    def can_stream_from(self, conninfo: str, epoch: int) -> bool:
        """Return whether this WAL is certainly a prefix of the primary's."""
        self.detach()
        _, lsn = self.query(POSITION)
        source, fork = self.query("SELECT source, lsn FROM tenure_term", conninfo)
        return self.source == epoch or (self.source == source != 0 and lsn <= fork)

    def copy(self, conninfo: str) -> None:
        """Replace the data with a copy of the primary's. The old data stays until that is complete."""
        log.info("copying the database from %s", conninfo)
        for leftover in ("new", "old"):
            shutil.rmtree(self.directory / leftover, ignore_errors=True)
        self.run("pg_basebackup", "--checkpoint=fast", "--pgdata=new", "--dbname", conninfo)

        self.stop()
        if self.exists:
            self.data.rename(self.directory / "old")
        (self.directory / "new").rename(self.data)

    @property
    def source(self) -> int:
        """The term whose primary this database last was or followed."""
        return int((self.data / "source").read_text())

    def record_source(self, epoch: int) -> None:
        if epoch < self.source:
            raise DatabaseError(f"term {epoch} is older than this database's term {self.source}")
        self.run("dd", "of=data/source.new", "conv=fsync", stdin=str(epoch))
        (self.data / "source.new").rename(self.data / "source")
        self.run("sync", "data", ".")

    def runs_as(self, role: str) -> bool:
        return self.role == role and self.server is not None and self.server.poll() is None

    def start(self, role: str, is_ready: str, is_standby: bool, **settings: str) -> None:
        """Restart PostgreSQL with these settings, and wait until the query `is_ready` returns a row."""
        self.stop()
        if is_standby:
            self.run("touch", "data/standby.signal")

        command = [*SETPRIV, "postgres", "-D", "data", "-k", str(self.directory)]
        settings = {"listen_addresses": self.host, "port": self.port, "wal_keep_size": "128MB", **settings}
        command += [f"--{name}={value}" for name, value in settings.items()]
        with (self.directory / "postgres.log").open("a") as output:
            self.server = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self.directory,
                env=ENVIRONMENT,
            )

        give_up = time.monotonic() + COMMAND_SECONDS_MAX
        while self.server.poll() is None and time.monotonic() < give_up:
            time.sleep(0.05)
            with contextlib.suppress(DatabaseError):
                if self.query(is_ready):
                    log.info("PostgreSQL is %s", role)
                    self.role = role
                    return
        raise DatabaseError(f"PostgreSQL did not start; see {self.directory}/postgres.log")

    def stop(self) -> None:
        """Stop PostgreSQL. A primary first sends all its WAL to the standbys, if they respond in time."""
        self.role = ""
        if self.server is None:
            return

        self.server.send_signal(signal.SIGINT)
        try:
            self.server.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            self.server.kill()
            self.server.wait()

    def query(self, sql: str, conninfo: str = "") -> list[int]:
        """Return the integers that a statement selects, by default from this node's server."""
        conninfo = conninfo or f"host='{self.directory}' port={self.port}"
        return [int(value) for value in self.run("psql", "-XqAt", "-F", " ", "-c", sql, conninfo).split()]

    def run(self, *command: str, stdin: str = "") -> str:
        """Run a tool in the node's directory, and return its output."""
        try:
            return subprocess.check_output(
                [*SETPRIV, *command],
                input=stdin,
                stderr=subprocess.PIPE,
                text=True,
                cwd=self.directory,
                env=ENVIRONMENT,
                timeout=COMMAND_SECONDS_MAX,
            )
        except subprocess.SubprocessError as error:
            raise DatabaseError(f"{command[0]} failed: {getattr(error, 'stderr', '') or error}") from error
