"""Starts, configures and stops the processes of PostgreSQL. Knows nothing of roles or terms."""

import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ENVIRONMENT = {"PATH": "/usr/lib/postgresql/15/bin:/usr/bin", "PGUSER": "postgres", "PGCONNECT_TIMEOUT": "3"}
#: Ends a command if this process is killed, and changes its user, as PostgreSQL refuses to run as root.
AS_POSTGRES = ["--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.getuid() == 0 else []
SETPRIV = ["setpriv", "--pdeathsig=QUIT", *AS_POSTGRES]
QUERY_SECONDS_MAX = 10
STOP_SECONDS_MAX = 5
#: Refuses clients, but neither standbys nor this agent.
NO_CLIENTS = "host all all all reject\n"
SETTINGS = [
    "--restart_after_crash=off",
    "--wal_keep_size=128MB",
    # The slot of a stopped replica must not fill the disk. That replica copies the database instead.
    "--max_slot_wal_keep_size=128MB",
    "--max_replication_slots=64",
    "--wal_retrieve_retry_interval=250ms",
    "--wal_receiver_timeout=10s",
    "--wal_sender_timeout=10s",
    "--tcp_user_timeout=30s",
    # The default leaves files in /dev/shm after a crash.
    "--dynamic_shared_memory_type=mmap",
]


class DatabaseError(Exception):
    """PostgreSQL or one of its tools has failed, or cannot take a role."""


class Server:
    """The processes and files in one node's directory."""

    def __init__(self, directory: Path, address: str) -> None:
        self.directory = directory
        self.host, self.port = address.split(":")
        self.log = directory / "postgres.log"
        self.process: subprocess.Popen[bytes] | None = None
        # `--pdeathsig` also fires when the parent's thread ends, so one lasting thread is the parent.
        self.parent = ThreadPoolExecutor(1)

        directory.mkdir(exist_ok=True)
        if AS_POSTGRES:
            shutil.chown(directory, "postgres")
        try:
            fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise SystemExit(f"another node is using {directory}") from None

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        """Start PostgreSQL as a standby without a primary."""
        self.configure()
        self.admit_clients(True)
        self.write("data/standby.signal", "")
        addresses = ["-h", self.host, "-p", self.port, "-k", str(self.directory)]
        self.process = self.spawn("postgres", "-D", "data", *addresses, *SETTINGS)

    def configure(self, primary: str = "", slot: str = "", standbys: str = "nobody") -> None:
        """Set the primary and the slot to stream from, and the standbys that a commit waits for."""
        settings = {
            "primary_conninfo": primary,
            "primary_slot_name": slot,
            "synchronous_standby_names": standbys,
        }
        self.write(
            "data/postgresql.auto.conf", "".join(f"{name} = '{text}'\n" for name, text in settings.items())
        )
        self.reload()

    def admit_clients(self, admits: bool) -> None:
        """Accept or refuse the new connections of clients."""
        rules = (self.directory / "data/pg_hba.conf").read_text()
        if rules.startswith(NO_CLIENTS) == admits:
            self.write("data/pg_hba.conf", rules.removeprefix(NO_CLIENTS) if admits else NO_CLIENTS + rules)
            self.reload()

    def reload(self) -> None:
        if self.process is not None:
            self.process.send_signal(signal.SIGHUP)

    def stop(self) -> None:
        """Stop PostgreSQL. A primary first sends all its WAL to the standbys, if they respond in time."""
        if self.process is not None:
            self.process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_SECONDS_MAX)
            self.process.kill()
            self.process.wait()
        self.kill_all("postgres", "data")

    def kill_all(self, program: str, folder: str) -> None:
        """Kill a program's processes that work in this node's `folder`. They can outlive their parent."""
        script = 'for pid in $(pgrep -x "$0"); do [ /proc/$pid/cwd -ef "$1" ] && kill -KILL $pid; done; true'
        self.run("sh", "-c", script, program, folder)

    def query(self, sql: str, conninfo: str = "", timeout: float = QUERY_SECONDS_MAX) -> list[int]:
        """Return the integers that a statement selects, by default from this node's server."""
        conninfo = conninfo or f"host='{self.directory}' port={self.port}"
        output = self.run("psql", "-XqAt", "-F", " ", "-c", sql, conninfo, timeout=timeout)
        return [int(value) for value in output.split()]

    def write(self, name: str, text: str) -> None:
        """Replace a file atomically and durably."""
        script = 'cat > "$0.new" && sync "$0.new" && mv "$0.new" "$0" && sync "$1" .'
        self.run("sh", "-c", script, name, str(Path(name).parent), stdin=text)

    def spawn(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a program that writes to the log."""
        with self.log.open("a") as log:
            return self.parent.submit(
                lambda: subprocess.Popen(
                    [*SETPRIV, *command], stdout=log, stderr=log, cwd=self.directory, env=ENVIRONMENT
                )
            ).result()

    def run(self, *command: str, stdin: str = "", timeout: float | None = None) -> str:
        """Run a tool, and return its output."""
        try:
            return subprocess.check_output(
                [*SETPRIV, *command],
                input=stdin,
                stderr=subprocess.PIPE,
                text=True,
                cwd=self.directory,
                env=ENVIRONMENT,
                timeout=timeout,
            )
        except subprocess.SubprocessError as error:
            raise DatabaseError(f"{command[0]} failed: {getattr(error, 'stderr', '') or error}") from error
