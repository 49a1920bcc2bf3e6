"""Breaks the example while clients write. .ci/steps/postgres.sh runs this.

After each fault, there must be a primary with two standbys again, which the client with the DNS name
reaches. No acknowledged row may be lost, and two nodes may never acknowledge writes at once.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import psycopg
from deployment import ELECTION, Deployment, Node, send_signal, wait_for
from writers import Row, Writers

HERE = Path(__file__).resolve().parent
#: Longer than the TTL of the nodes' sessions.
MEMBER_OUTAGE_SECONDS = 7

#: Injects a fault and repairs it. Returns the seconds from the fault until a write was acknowledged.
Scenario = Callable[[Deployment, Writers, Node], float]


def kill_primary(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Kill the primary while the standby that was first in line lags."""
    hold_back(writers, primary, deployment.standbys()[0])
    killed = time.monotonic()
    primary.kill()

    row = wait_for_successor(writers, primary, killed)
    primary.start()
    return row.acknowledged - killed


def kill_two_nodes(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Leave only a lagging standby. It is elected, and must give way to the primary when that returns."""
    lagging, advanced = deployment.standbys()
    hold_back(writers, primary, lagging)
    killed = time.monotonic()
    primary.kill()
    advanced.kill()

    election = deployment.election
    wait_for(f"a term of {lagging.name}", lambda: (leader := election.leader()) and leader.id == lagging.name)
    restarted = time.monotonic()
    primary.start()

    row = writers.wait_for_row("a write after the restart", lambda row: row.sent > restarted)
    advanced.start()
    return row.acknowledged - killed


def pause_primary(_deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Pause the primary until it is replaced. Its PostgreSQL resumes before its agent."""
    paused = time.monotonic()
    agent, *postgres = primary.pause()
    row = wait_for_successor(writers, primary, paused)

    send_signal(postgres, signal.SIGCONT)
    write_to_former_primary(writers, primary)
    agent.resume()
    return row.acknowledged - paused


def pause_agent(_deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Pause only the primary's agent, so that its PostgreSQL serves throughout the failover."""
    paused = time.monotonic()
    primary.agent.suspend()
    row = wait_for_successor(writers, primary, paused)

    write_to_former_primary(writers, primary)
    primary.agent.resume()
    return row.acknowledged - paused


def switch_over(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Transfer the leadership to the standby that is last in line."""
    target = deployment.standbys()[-1]
    requested = time.monotonic()
    deployment.tenure("transfer", ELECTION, "--to", target.name)

    row = wait_for_successor(writers, primary, requested)
    assert row.node == target.name, f"{row.node} became the primary instead of {target.name}"
    return row.acknowledged - requested


def kill_member(deployment: Deployment, writers: Writers, _primary: Node) -> float:
    """Kill the Raft leader. The primary must keep its term."""
    term = deployment.election.leader()
    number = deployment.members.find_leader()
    killed = time.monotonic()
    deployment.members.kill(number)

    first = writers.wait_for_row("a write without the member", lambda row: row.sent > killed)
    writers.wait_for_row("a write after the TTL", lambda row: row.sent > killed + MEMBER_OUTAGE_SECONDS)
    assert deployment.election.leader() == term, f"{term} has ended"

    deployment.start_member(number)
    deployment.members.wait()
    return first.acknowledged - killed


SCENARIOS: list[Scenario] = [
    kill_primary,
    kill_two_nodes,
    pause_primary,
    pause_agent,
    switch_over,
    kill_member,
]


def hold_back(writers: Writers, primary: Node, standby: Node) -> None:
    """Pause the primary's WAL sender for a standby, and wait for rows that this standby lacks."""
    (receiver,) = standby.select("SELECT pid FROM pg_stat_wal_receiver")
    (connection,) = psutil.Process(receiver).net_connections("tcp")
    query = "SELECT pid FROM pg_stat_replication WHERE client_port = %s"
    (sender,) = map(psutil.Process, primary.select(query, connection.laddr.port))

    def pause_while_idle() -> bool:
        # At other moments, the sender may hold a lock that commits need.
        sender.suspend()
        wait_for("the WAL sender to stop", lambda: sender.status() == psutil.STATUS_STOPPED)
        waits = primary.select("SELECT wait_event FROM pg_stat_activity WHERE pid = %s", sender.pid)
        if waits != ["WalSenderMain"]:
            sender.resume()
        return waits == ["WalSenderMain"]

    wait_for("an idle WAL sender", pause_while_idle)
    paused = time.monotonic()
    wait_for("writes without the standby", lambda: sum(row.sent > paused for row in writers.rows) >= 20)


def wait_for_successor(writers: Writers, primary: Node, since: float) -> Row:
    subject = f"a write to a successor of {primary.name}"
    return writers.wait_for_row(subject, lambda row: row.acknowledged > since and row.node != primary.name)


def write_to_former_primary(writers: Writers, node: Node) -> None:
    """Send a write, and wait until it is acknowledged, which the checks detect, or waits for a standby."""
    connection = node.connect(application_name="late")

    def write() -> None:
        with contextlib.suppress(psycopg.OperationalError), connection:
            writers.write("late", node, connection)

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    blocked = "SELECT pid FROM pg_stat_activity WHERE application_name = 'late' AND wait_event = 'SyncRep'"
    wait_for(f"the write to {node.name} to block", lambda: not writer.is_alive() or node.select(blocked))


def check(deployment: Deployment, writers: Writers) -> Node:
    """Wait until all nodes take part again, check the history, and return the primary."""
    primary = deployment.wait_until_complete()
    since = time.monotonic()
    writers.wait_for_row("a write through DNS", lambda row: row.client == "dns" and row.sent > since)

    writers.check_one_primary_at_a_time()
    writers.check_none_lost(primary)
    return primary


def run(deployment: Deployment, writers: Writers, scenarios: list[Scenario], rounds: int) -> None:
    deployment.start()
    writers.start(deployment.wait_until_complete())
    primary = check(deployment, writers)

    durations: dict[str, list[float]] = {scenario.__name__: [] for scenario in scenarios}
    for number in range(1, rounds + 1):
        for scenario in scenarios:
            seconds = scenario(deployment, writers, primary)
            primary = check(deployment, writers)
            durations[scenario.__name__].append(seconds)

            outcome = f"{primary.name} leads term {writers.rows[-1].epoch}"
            print(f"round {number}  {scenario.__name__:15} {seconds:5.1f} s  {outcome}", flush=True)

    for name, times in durations.items():
        print(f"{name:15} median {statistics.median(times):.1f} s, {min(times):.1f} to {max(times):.1f} s")
    print(f"{len(writers.rows)} acknowledged rows, none lost, and one primary at a time")


def main() -> None:
    by_name = {scenario.__name__: scenario for scenario in SCENARIOS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=Path, help="tenured, with tenure beside it")
    parser.add_argument("--rounds", type=int, default=1, help="how often to run each scenario")
    parser.add_argument("--only", choices=by_name, help="run only this scenario")
    parser.add_argument(
        "--fixed-rank", action="store_true", help="give each node a fixed rank, which loses rows"
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    # The nodes may run as another user.
    home = Path(tempfile.mkdtemp(prefix="tenure-postgres-"))
    home.chmod(0o755)
    script = HERE / "fixed_rank.py" if options.fixed_rank else HERE.parent / "node.py"
    deployment = Deployment(options.server.resolve(), script, home)
    writers = Writers(deployment)
    try:
        run(deployment, writers, [by_name[options.only]] if options.only else SCENARIOS, options.rounds)
    except BaseException:
        for node in deployment.nodes:
            subprocess.run(["tail", "--verbose", "--lines=20", node.log], check=False)
        print(f"failed; the data and logs stay in {home}", flush=True)
        raise
    finally:
        writers.stopped.set()
        deployment.close()
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
