"""The faults that both the PostgreSQL and the Redis example must survive."""

import contextlib
import signal
import subprocess
import threading
import time
from collections.abc import Callable

from deployment import UNAVAILABLE, Deployment, Node, send_signal, wait_for
from writers import Row, Writers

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


def kill_during_copy(deployment: Deployment, writers: Writers, former: Node) -> float:
    """Kill the primary while its diverged predecessor, which the quorum needs, copies from it."""
    paused = former.pause_agent()
    primary = deployment.node(wait_for_successor(writers, former, time.monotonic()).node)
    write_to_former_primary(writers, former)

    primary.stall_copy(former, lambda: send_signal(paused, signal.SIGCONT))
    assert primary.count_standbys() == 1, "the copy can acknowledge writes"
    killed = time.monotonic()
    primary.kill()

    row = wait_for_successor(writers, primary, killed)
    primary.start()
    return row.acknowledged - killed


def leave_lagging_alone(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Kill the primary while the only standby with all rows is paused. The other must wait for it."""
    lagging, advanced = deployment.standbys()
    hold_back(writers, primary, lagging)
    killed = time.monotonic()
    paused = advanced.pause()
    primary.kill()

    deployment.wait_for_lone_report(lagging)
    send_signal(paused, signal.SIGCONT)
    row = wait_for_successor(writers, primary, killed)
    primary.start()
    return row.acknowledged - killed


def add_stray_candidate(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Let a candidate without data stand beside the lagging standby. It must not complete the quorum."""
    lagging, advanced = deployment.standbys()
    hold_back(writers, primary, lagging)
    command = ["tenure", "elect", deployment.name, "--id", "n4", "--rank-command", "echo 0", "--", "true"]

    with subprocess.Popen(command, env=deployment.environment, stderr=subprocess.DEVNULL) as stray:
        try:
            wait_for("the stray", lambda: any(one.id == "n4" for one in deployment.election.candidates()))
            killed = time.monotonic()
            paused = advanced.pause()
            primary.kill()
            deployment.wait_for_lone_report(lagging)
        finally:
            stray.terminate()

    send_signal(paused, signal.SIGCONT)
    row = wait_for_successor(writers, primary, killed)
    primary.start()
    return row.acknowledged - killed


def lose_two_nodes(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Replace two nodes with empty ones, which must not count, and accept the loss as the guide says."""
    lagging, survivor = deployment.standbys()
    hold_back(writers, primary, lagging)
    killed = time.monotonic()
    # Otherwise the second node could report while the first is being deleted.
    lagging.pause()
    for node in (primary, lagging):
        node.destroy()
        node.start()

    election = deployment.election
    wait_for("two ineligible nodes", lambda: sum(one.ineligible for one in election.candidates()) == 2)
    deployment.wait_for_lone_report(survivor)
    deployment.tenure("transfer", deployment.name, "--to", survivor.name, "--accept-loss")
    return wait_for_successor(writers, primary, killed).acknowledged - killed


def pause_primary(_deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Pause the primary until it is replaced. Its database resumes before its agent."""
    began = time.monotonic()
    paused = primary.pause()
    row = wait_for_successor(writers, primary, began)

    send_signal(primary.database(), signal.SIGCONT)
    write_to_former_primary(writers, primary)
    send_signal(paused, signal.SIGCONT)
    return row.acknowledged - began


def pause_agent(_deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Pause only the primary's agent, so that its database serves throughout the failover."""
    began = time.monotonic()
    paused = primary.pause_agent()
    row = wait_for_successor(writers, primary, began)

    write_to_former_primary(writers, primary)
    send_signal(paused, signal.SIGCONT)
    return row.acknowledged - began


def pause_database(_deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Pause only the primary's database, so that its agent keeps the session."""
    began = time.monotonic()
    paused = primary.database()
    send_signal(paused, signal.SIGSTOP)

    row = wait_for_successor(writers, primary, began)
    send_signal(paused, signal.SIGCONT)
    return row.acknowledged - began


def isolate_primary(_deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Cut the primary off from its standbys, but not from Tenure."""
    began = time.monotonic()
    primary.refuse_standbys()
    return wait_for_successor(writers, primary, began).acknowledged - began


def switch_over(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Transfer the leadership to the standby that is last in line."""
    target = deployment.standbys()[-1]
    requested = time.monotonic()
    deployment.tenure("transfer", deployment.name, "--to", target.name)

    row = wait_for_successor(writers, primary, requested)
    assert row.node == target.name, f"{row.node} became the primary instead of {target.name}"
    return row.acknowledged - requested


def switch_to_lagging(deployment: Deployment, writers: Writers, primary: Node) -> float:
    """Transfer the leadership to a standby that lacks rows, which must fail and leave the primary alone."""
    target = deployment.standbys()[0]
    hold_back(writers, primary, target)
    term = deployment.election.leader()
    message = deployment.tenure("transfer", deployment.name, "--to", target.name, "--deadline=4s", status=1)
    assert "is behind" in message and deployment.election.leader() == term, message

    # Without a target, the other standby takes over.
    requested = time.monotonic()
    deployment.tenure("transfer", deployment.name)
    row = wait_for_successor(writers, primary, requested)
    assert row.node != target.name, f"the lagging {target.name} became the primary"
    return row.acknowledged - requested


def retire_election(deployment: Deployment, writers: Writers, _primary: Node) -> float:
    """Delete the terms and the quorum while the agents are paused, and repair that as the guide says."""
    election = deployment.election
    epoch = election.leader().epoch
    began = time.monotonic()
    paused = [process for node in deployment.nodes for process in node.pause_agent()]
    wait_for("the sessions to expire", lambda: not election.candidates() and not election.leader())
    deployment.tenure("retire", "election", deployment.name)
    send_signal(paused, signal.SIGCONT)
    wait_for("the nodes to stand", lambda: len(election.candidates()) == len(deployment.nodes))

    deployment.list_replicas()
    complaint = f"has seen epoch {epoch};"
    wait_for("all nodes to say so", lambda: all(complaint in one.log.read_text() for one in deployment.nodes))

    command = f"policy election {deployment.name} --after-epoch {epoch}"
    wait_for("the command", lambda: f"`tenure {command}`" in deployment.tenure("why", deployment.name))
    deployment.tenure(*command.split())
    return (
        writers.wait_for_row("a write after the repair", lambda row: row.epoch > epoch).acknowledged - began
    )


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


SHARED: list[Scenario] = [
    kill_primary,
    kill_during_copy,
    leave_lagging_alone,
    add_stray_candidate,
    lose_two_nodes,
    pause_primary,
    pause_agent,
    pause_database,
    isolate_primary,
    switch_over,
    switch_to_lagging,
    retire_election,
    kill_member,
]


def hold_back(writers: Writers, primary: Node, standby: Node) -> None:
    """Make a standby lag, and wait for rows that it lacks."""
    primary.hold_back(standby)
    paused = time.monotonic()
    wait_for("writes without the standby", lambda: sum(row.sent > paused for row in writers.rows) >= 20)


def wait_for_successor(writers: Writers, primary: Node, since: float) -> Row:
    subject = f"a write to a successor of {primary.name}"
    return writers.wait_for_row(subject, lambda row: row.acknowledged > since and row.node != primary.name)


def write_to_former_primary(writers: Writers, node: Node) -> None:
    """Send a write, and wait until it is acknowledged, which the checks detect, or waits for a standby."""
    connection = node.connect()

    def write() -> None:
        with contextlib.suppress(*UNAVAILABLE), connection:
            writers.write("late", node, connection)

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    wait_for(
        f"the write to {node.name} to block", lambda: not writer.is_alive() or node.is_waiting(connection)
    )
