"""The failure tests of the Redis example. `.ci/steps/postgres.sh --redis` runs this."""

import contextlib
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

import scenarios
from deployment import PATIENCE_SECONDS, Deployment, Node, send_signal, wait_for
from failover import main
from scenarios import hold_back, wait_for_successor
from writers import Writers


def call(connection: BinaryIO, command: str) -> Any:
    connection.write(f"{command}\r\n".encode())
    connection.flush()
    return read_response(connection)


def read_response(connection: BinaryIO) -> Any:
    line = connection.readline().decode().strip()
    if not line or line[0] == "-":
        raise ConnectionError(line)
    if line[0] == "*":
        return [read_response(connection) for _ in range(int(line[1:]))]
    if line[0] == "$":
        return None if line == "$-1" else connection.read(int(line[1:]) + 2).decode().strip()
    return line[1:]


class Redis(Node):
    election = "cache/main"
    script = Path(__file__).resolve().parents[1] / "node.sh"
    program = "redis-server"

    def connect(self) -> BinaryIO:
        with socket.create_connection((self.host, self.port), timeout=PATIENCE_SECONDS) as connection:
            return connection.makefile("rwb")

    def administer(self, command: str, database: int = 0) -> Any:
        with self.connect() as connection:
            call(connection, "AUTH agent none")
            call(connection, f"SELECT {database}")
            return call(connection, command)

    def prepare(self) -> None:
        """Do nothing, as the first write creates the set."""

    def write(self, connection: BinaryIO, row_id: int) -> int | None:
        call(connection, f"SADD written {row_id}")
        epoch = self.administer("GET tenure:epoch", database=1)
        return int(epoch) if int(call(connection, "WAIT 1 1000")) >= 1 else None

    def read(self) -> set[int]:
        return set(map(int, self.administer("SMEMBERS written")))

    def count_standbys(self) -> int:
        return self.administer("INFO replication").count("state=online")

    def is_waiting(self, connection: BinaryIO) -> bool:
        """Return false, so that the caller waits for the result of WAIT, which has a timeout."""
        return False

    def hold_back(self, standby: Redis) -> None:
        standby.administer("CONFIG SET masterauth wrong")
        standby.administer("CLIENT KILL TYPE master")

    def refuse_standbys(self) -> None:
        self.administer("ACL SETUSER replica resetpass")
        self.administer("CLIENT KILL USER replica")

    def stall_copy(self, standby: Redis, begin: Callable[[], None]) -> None:
        self.administer(f"CONFIG SET rdb-key-save-delay {PATIENCE_SECONDS * 10**6}")
        begin()
        wait_for("a copy", lambda: "master_sync_in_progress:1" in standby.administer("INFO replication"))


def crash_database(deployment: Deployment, writers: Writers, primary: Redis) -> float:
    """Kill the primary's Redis while a replica lags. The node must exit, and is started again."""
    hold_back(writers, primary, deployment.standbys()[0])
    killed = time.monotonic()
    primary.database()[0].kill()

    assert primary.agent.wait(PATIENCE_SECONDS) != 0, "the node has reported a success"
    assert "redis.log ends with" in primary.log.read_text(), "the node has not explained its exit"
    primary.start()
    return wait_for_successor(writers, primary, killed).acknowledged - killed


def kill_agent(_deployment: Deployment, writers: Writers, primary: Redis) -> float:
    """Kill only node.sh. Its children must not prevent the next start."""
    killed = time.monotonic()
    primary.agent.kill()
    primary.agent.wait()

    primary.start()
    return wait_for_successor(writers, primary, killed).acknowledged - killed


def restart_replica(deployment: Deployment, writers: Writers, primary: Redis) -> float:
    """Restart the only replica with all rows while the primary is paused. Its snapshot must not count."""
    lagging, advanced = deployment.standbys()
    advanced.administer("SAVE")
    hold_back(writers, primary, lagging)
    epoch = deployment.election.leader().epoch
    began = time.monotonic()
    paused = primary.pause()
    advanced.kill()
    advanced.start()

    deployment.wait_for_lone_report(lagging)
    wait_for("an ineligible node", lambda: any(one.ineligible for one in deployment.election.candidates()))
    send_signal(paused, signal.SIGCONT)
    row = writers.wait_for_row("a write in the next term", lambda row: row.epoch > epoch)
    return row.acknowledged - began


def delete_epoch(deployment: Deployment, writers: Writers, primary: Redis) -> float:
    """Let a client try to remove the epoch, and then kill the primary."""
    epoch = primary.administer("GET tenure:epoch", database=1)
    attempts = ["SET tenure:epoch 0", "COPY tenure:epoch tenure:epoch DB 1 REPLACE", "SWAPDB 0 1", "FLUSHALL"]
    with primary.connect() as connection:
        for command in [*attempts, "SELECT 1", "DEL tenure:epoch"]:
            with contextlib.suppress(ConnectionError):
                call(connection, command)

    assert primary.administer("GET tenure:epoch", database=1) == epoch, "a client has changed the epoch"
    return scenarios.kill_primary(deployment, writers, primary)


if __name__ == "__main__":
    own = [crash_database, kill_agent, restart_replica, delete_epoch]
    main(Redis, [*scenarios.SHARED, *own], [crash_database, scenarios.switch_over])
