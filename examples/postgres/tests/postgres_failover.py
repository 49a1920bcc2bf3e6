"""The failure tests of the PostgreSQL example. .ci/steps/postgres.sh runs this."""

import itertools
import os
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import psycopg
import scenarios
from deployment import Deployment, Node, send_signal, wait_for
from failover import main
from launcher import post
from scenarios import hold_back, wait_for_successor
from writers import Writers

#: Longer than the TTL. TENURE_OUTAGE_SECONDS replaces it.
OUTAGE_SECONDS = float(os.environ.get("TENURE_OUTAGE_SECONDS", "10"))


class Postgres(Node):
    election = "db/main"
    script = Path(__file__).resolve().parents[1] / "node.py"
    program = "postgres"

    def connect(self) -> psycopg.Connection[Any]:
        return psycopg.connect(
            host=self.host, port=self.port, user="postgres", autocommit=True, connect_timeout=2
        )

    @classmethod
    def connect_to_any(cls, nodes: list[Node]) -> tuple[Node, Any]:
        hosts = ",".join(f"{node.host}:{node.port}" for node in nodes)
        options = "target_session_attrs=read-write&connect_timeout=2"
        connection = psycopg.connect(f"postgresql://postgres@{hosts}/postgres?{options}", autocommit=True)
        return next(node for node in nodes if node.host == connection.info.host), connection

    def select(self, sql: str, *parameters: object) -> list[Any]:
        """Return the first column of a query's result."""
        with self.connect() as connection:
            return [row[0] for row in connection.execute(sql, parameters)]

    def refuses_clients(self) -> bool:
        try:
            self.connect().close()
        except psycopg.OperationalError as error:
            return "pg_hba.conf rejects" in str(error)
        return False

    def prepare(self) -> None:
        with self.connect() as connection:
            connection.execute("CREATE TABLE written (id int8 PRIMARY KEY)")

    def write(self, connection: psycopg.Connection[Any], row_id: int) -> int | None:
        # A write can precede the term's record in the table, but not that in this file.
        insert = "INSERT INTO written VALUES (%s) RETURNING pg_read_file('source')::int"
        try:
            return connection.execute(insert, (row_id,)).fetchone()[0]
        except psycopg.errors.ReadOnlySqlTransaction, psycopg.errors.UndefinedTable:
            # A standby may not have replayed the table yet.
            return None

    def read(self) -> set[int]:
        return set(self.select("SELECT id FROM written"))

    def count_standbys(self) -> int:
        # The view hides the priority of a copy until that has flushed a segment, so compare the names.
        is_named = "strpos(current_setting('synchronous_standby_names'), quote_ident(application_name)) > 0"
        return len(
            self.select(f"SELECT pid FROM pg_stat_replication WHERE state = 'streaming' AND {is_named}")
        )

    def is_waiting(self, connection: psycopg.Connection[Any]) -> bool:
        waiting = self.select("SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
        return connection.info.backend_pid in waiting

    def hold_back(self, standby: Postgres) -> None:
        (receiver,) = standby.select("SELECT pid FROM pg_stat_wal_receiver")
        (connection,) = psutil.Process(receiver).net_connections("tcp")
        query = "SELECT pid FROM pg_stat_replication WHERE client_port = %s"
        (sender,) = map(psutil.Process, self.select(query, connection.laddr.port))

        def pause_while_idle() -> bool:
            # At other moments, the sender may hold a lock that commits need.
            sender.suspend()
            wait_for("the WAL sender to stop", lambda: sender.status() == psutil.STATUS_STOPPED)
            waits = self.select("SELECT wait_event FROM pg_stat_activity WHERE pid = %s", sender.pid)
            if waits != ["WalSenderMain"]:
                sender.resume()
            return waits == ["WalSenderMain"]

        wait_for("an idle WAL sender", pause_while_idle)

    def refuse_standbys(self) -> None:
        rules = self.directory / "data/pg_hba.conf"
        original = rules.read_text()
        rules.write_text(f"host replication all all reject\n{original}")
        self.select("SELECT pg_reload_conf()")
        self.select("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")

        # PostgreSQL keeps the loaded rules until the term ends.
        rules.write_text(original)

    def pad(self) -> Path:
        """Make copies of this database slow, until the returned file is deleted."""
        padding = self.directory / "data/padding"
        with padding.open("w") as sparse:
            sparse.truncate(2**31)
        padding.chmod(0o644)
        return padding

    def stall_copy(self, standby: Node, begin: Callable[[], None]) -> None:
        padding = self.pad()
        begin()
        streams = "SELECT pid FROM pg_stat_replication WHERE state = 'streaming'"
        wait_for("the copy's stream of WAL", lambda: len(self.select(streams)) == 2)
        standby.child("pg_basebackup").suspend()
        padding.unlink()


def crash_database(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Kill the primary's postmaster. The standbys must change their roles without a restart."""
    postmasters = [node.database()[0] for node in deployment.standbys()]
    killed = time.monotonic()
    primary.database()[0].kill()

    row = wait_for_successor(writers, primary, killed)
    assert any(one.is_running() for one in postmasters), "both standbys have restarted"
    return row.acknowledged - killed


def kill_agent(_deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Kill the agent and the postmaster. Their hung children must not prevent the next start."""
    postmaster, *children = primary.database()
    killed = time.monotonic()
    send_signal(children, signal.SIGSTOP)
    send_signal([postmaster, primary.agent], signal.SIGKILL)
    primary.agent.wait()

    primary.start()
    try:
        wait_for("the end of the orphans", lambda: not any(one.is_running() for one in children))
    finally:
        send_signal(children, signal.SIGKILL)
    return writers.wait_for_row("a write", lambda row: row.sent > killed + 1).acknowledged - killed


def outrun_standby(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Remove the WAL that a stopped standby needs. It must copy the database when it returns."""
    standby = deployment.standbys()[0]
    killed = time.monotonic()
    standby.kill()

    with primary.connect() as connection:
        for _ in range(11):
            connection.execute("SELECT pg_switch_wal()")
            connection.execute("CHECKPOINT")
    row = writers.wait_for_row("a write", lambda row: row.sent > killed + 1)

    standby.start()
    wait_for("the standby to catch up", lambda: row.id in standby.read())
    return writers.wait_for_row("a write", lambda row: row.sent > killed).acknowledged - killed


def kill_two_nodes(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Leave only a lagging standby. It must wait until the primary returns with its data."""
    lagging, advanced = deployment.standbys()
    hold_back(writers, primary, lagging)
    killed = time.monotonic()
    primary.kill()
    advanced.kill()

    deployment.wait_for_lone_report(lagging)
    restarted = time.monotonic()
    primary.start()

    row = writers.wait_for_row("a write after the restart", lambda row: row.sent > restarted)
    advanced.start()
    return row.acknowledged - killed


def lose_standbys(deployment: Deployment, writers: Writers, _primary: Postgres) -> float:
    """Kill both standbys. The primary must withdraw its address while no commit can complete."""
    standbys = deployment.standbys()
    epoch = deployment.election.leader().epoch
    killed = time.monotonic()
    for standby in standbys:
        standby.kill()

    wait_for("the name to stop resolving", lambda: deployment.resolve_primary() is None)
    leader = deployment.election.leader()
    assert leader is not None and leader.epoch == epoch, "the address lasted as long as the term"

    restarted = time.monotonic()
    for standby in standbys:
        standby.start()
    return writers.wait_for_row("a write", lambda row: row.sent > restarted).acknowledged - killed


def stall_replay(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Make a following standby copy the database. It must have detached before, and then count again."""
    standby = deployment.standbys()[0]
    standby.select("SELECT pg_wal_replay_pause()")
    wait_for("the pause", lambda: standby.select("SELECT pg_get_wal_replay_pause_state()") == ["paused"])
    padding = primary.pad()
    (receiver,) = standby.select("SELECT pid FROM pg_stat_wal_receiver")
    psutil.Process(receiver).terminate()

    copy = wait_for("the copy", lambda: standby.child("pg_basebackup"))
    copy.suspend()
    assert standby.select("SHOW primary_conninfo") == [""], "the standby could acknowledge during its copy"
    padding.unlink()
    copy.kill()
    return scenarios.kill_primary(deployment, writers, deployment.wait_until_complete())


def stop_tenure(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Kill all members for a while. No commit may fail meanwhile. Returns the gap at their return."""
    epoch = deployment.election.leader().epoch
    writers.wait_for_row("a write", lambda row: row.client == "hosts" and row.epoch == epoch)
    began = time.monotonic()
    deployment.members.close()
    time.sleep(OUTAGE_SECONDS)

    ended = time.monotonic()
    writers.wait_for_row("a write at the end", lambda row: row.client == "hosts" and row.sent > ended)
    failed = [client for client, at in writers.failures if at > began and client in ("hosts", primary.name)]
    assert not failed, f"commits of {failed} have failed during the outage"

    for number in range(len(deployment.members.names)):
        deployment.start_member(number)
    deployment.members.wait()
    return gap_until_next_term(writers, epoch)


def stall_during_outage(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Stall both standbys while Tenure is down. Commits must resume. Returns the time that they take."""
    epoch = deployment.election.leader().epoch
    receivers = [
        psutil.Process(*one.select("SELECT pid FROM pg_stat_wal_receiver")) for one in deployment.standbys()
    ]
    deployment.members.close()
    send_signal(receivers, signal.SIGSTOP)
    wait_for("the primary to refuse clients", primary.refuses_clients)

    resumed = time.monotonic()
    send_signal(receivers, signal.SIGCONT)
    row = writers.wait_for_row("a write after the stall", lambda row: row.sent > resumed)

    for number in range(len(deployment.members.names)):
        deployment.start_member(number)
    deployment.members.wait()
    gap_until_next_term(writers, epoch)
    return row.acknowledged - resumed


def patch_hosts(deployment: Deployment, writers: Writers, _primary: Postgres) -> float:
    """Drain, restart and undrain each host without a reported error. Return the longest pause of commits."""
    began = time.monotonic()
    errors = []
    is_done = threading.Event()

    def watch_problems() -> None:
        while not is_done.wait(0.2):
            problems = post(deployment.members.ports[0], "/v1/problems/list", {}).get("problems", [])
            errors.extend(one["message"] for one in problems if one["severity"] == "ERROR")

    with ThreadPoolExecutor(1) as pool:
        watching = pool.submit(watch_problems)
        try:
            for node in deployment.nodes:
                deployment.tenure("drain", "--host", node.host, "--keep", "--wait")
                assert deployment.election.leader().id != node.name
                node.agent.terminate()
                node.agent.wait()
                node.start()
                deployment.tenure("undrain", "--host", node.host)
                deployment.wait_until_complete()
        finally:
            is_done.set()
        watching.result()
    assert not errors, errors

    ended = time.monotonic()
    writers.wait_for_row("a write", lambda row: row.client == "hosts" and row.sent > ended)
    times = [row.acknowledged for row in writers.rows if row.client == "hosts" and row.acknowledged > began]
    return max(later - earlier for earlier, later in itertools.pairwise([began, *times]))


def cut_off_from_tenure(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Cut only the primary off from Tenure. It must refuse clients once its standbys have left."""
    epoch = deployment.election.leader().epoch
    primary.relay.is_open.clear()

    gap = gap_until_next_term(writers, epoch)
    wait_for("the former primary to refuse clients", primary.refuses_clients)
    primary.relay.is_open.set()
    return gap


def cut_off_from_all(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Cut the primary off from Tenure and from its standbys, but not from its clients."""
    for standby in deployment.standbys():
        primary.hold_back(standby)
    return cut_off_from_tenure(deployment, writers, primary)


def kill_for_hosts(deployment: Deployment, writers: Writers, primary: Postgres) -> float:
    """Kill the primary. Returns the gap for the client whose connection string lists all hosts."""
    epoch = deployment.election.leader().epoch
    primary.kill()
    gap = gap_until_next_term(writers, epoch)
    primary.start()
    return gap


def grow_and_shrink(deployment: Deployment, writers: Writers, _primary: Postgres) -> float:
    """Go from three nodes to five and back by the guide. Among five, lose the primary and a standby."""
    for node in [node for node in deployment.all_nodes if node not in deployment.nodes]:
        node.start()
        wait_for(f"the copy of {node.name}", lambda node=node: node.select("SELECT epoch FROM tenure_term"))
        change_list(deployment, writers, [*deployment.nodes, node])

    # Of the three that survive, only one has all rows.
    primary = deployment.wait_until_complete()
    lost, _, *lagging = deployment.standbys()
    for standby in lagging:
        hold_back(writers, primary, standby)
    epoch = deployment.election.leader().epoch
    lost.pause()
    primary.kill()
    lost.kill()
    gap = gap_until_next_term(writers, epoch)
    primary.start()
    lost.start()

    for _ in range(2):
        deployment.wait_until_complete()
        removed = deployment.standbys()[0]
        removed.destroy()
        change_list(deployment, writers, [node for node in deployment.nodes if node is not removed])
    return gap


def change_list(deployment: Deployment, writers: Writers, nodes: list[Node]) -> None:
    """Set the list, and wait for a commit that a majority of it has acknowledged."""
    deployment.nodes = nodes
    deployment.list_replicas()
    primary = deployment.wait_until_complete()

    def is_in_force() -> bool:
        (names,) = primary.select("SHOW synchronous_standby_names")
        return names.startswith(f"ANY {len(nodes) // 2} ") and names.count("term") == len(nodes) - 1

    wait_for("the primary to use the list", is_in_force)
    changed = time.monotonic()
    writers.wait_for_row("a commit under the list", lambda row: row.sent > changed)


def gap_until_next_term(writers: Writers, epoch: int) -> float:
    """Return how long the client with all hosts could not commit between a term and the next one."""
    first = writers.wait_for_row("a later term", lambda row: row.client == "hosts" and row.epoch > epoch)
    earlier = (row for row in writers.rows if row.client == "hosts" and row.epoch <= epoch)
    return first.acknowledged - max(row.acknowledged for row in earlier)


if __name__ == "__main__":
    quick = [scenarios.kill_during_copy, scenarios.switch_over]
    own = [crash_database, kill_two_nodes, kill_agent, outrun_standby, lose_standbys, stall_replay]
    outages = [stop_tenure, cut_off_from_tenure, cut_off_from_all, kill_for_hosts, grow_and_shrink]
    every = [*scenarios.SHARED, *own, *outages, stall_during_outage, patch_hosts]
    main(Postgres, every, [*quick, crash_database, kill_two_nodes, stop_tenure])
