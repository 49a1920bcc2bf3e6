"""Stages the incidents of the day, each on a cluster with its own Prometheus and Alertmanager. Each must
page with its cause, and no alert may start after the repair.

    incidents.py BIN          blocked peer ports, until their page and a minute after the repair
    incidents.py BIN --all    all incidents, for longer than the delays and windows of the rules

Minutes are those of the accelerated rules. Needs a network namespace of its own, for the firewall.
"""

import contextlib
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pager import Pager
from stage import MINUTE_S, Stage, wait_for

#: Causes a fault, yields words that its pages must contain, and repairs it.
Incident = Callable[[Stage], Iterator[list[str]]]


@contextlib.contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(0.5):
            action()

    with ThreadPoolExecutor() as pool:
        result = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        result.result()


@contextlib.contextmanager
def firewall(ports: list[int]) -> Iterator[None]:
    table = f"table ip block{ports[0]}"
    rule = f"tcp dport {{ {', '.join(map(str, ports))} }} drop"
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    subprocess.run(["nft", f"add {table} {{ {chain}; }}"], check=True)
    yield
    subprocess.run(["nft", f"delete {table}"], check=True)


def blocked_peer_ports(stage: Stage) -> Iterator[list[str]]:
    def write() -> None:
        with contextlib.suppress(OSError):
            stage.put("key", "value")

    with repeating(write), firewall(stage.members.advertised_peer_ports()):
        yield ["has no leader", "peer port"]


def one_blocked_peer_port(stage: Stage) -> Iterator[list[str]]:
    follower = (stage.members.find_leader() + 1) % 3
    with firewall([stage.members.advertised_peer_ports()[follower]]):
        yield [f"{stage.members.ports[follower]} has no leader", "peer port"]


def wrong_clock(stage: Stage) -> Iterator[list[str]]:
    stage.set_clock(10, members=[1])
    yield ["m1 has the problem clock-skew"]
    stage.set_clock(0)


def crashing_leaders(stage: Stage) -> Iterator[list[str]]:
    sessions: list[str] = []

    def replace_leader() -> None:
        sessions.append(session := stage.open_session())
        stage.call("/v1/elections/stand", name="primary", candidate_id=session, session_id=session)
        if len(sessions) > 1:
            stage.expire(sessions.pop(0))

    with repeating(replace_leader):
        yield ["primary has the problem election-unstable"]


def dead_host(stage: Stage) -> Iterator[list[str]]:
    def boot() -> str:
        session = stage.open_session()
        for number in range(25):
            stage.register(f"app-{number}", "host-1", session)
        stage.call("/v1/elections/stand", name="primary", candidate_id="a", session_id=session)
        return session

    stage.expire(boot())
    yield ["host-1 has the problem host-down", "app-24 has the problem service-down"]
    boot()


def dead_member(stage: Stage) -> Iterator[list[str]]:
    stage.members.kill(1)
    yield ["m1 has the problem member-unreachable"]
    stage.start_member(1)


def lost_quorum(stage: Stage) -> Iterator[list[str]]:
    for number in (1, 2):
        stage.members.kill(number)
    yield ["Only 1 members", f"{stage.members.ports[1]} is down"]
    for number in (1, 2):
        stage.start_member(number)


def summaries(pager: Pager) -> str:
    return "\n".join(alert["annotations"]["summary"] for page in pager.pages for alert in page)


def run(incident: Incident, binaries: Path, is_long: bool) -> None:
    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        pager = Pager(home, cleanup)
        stage = Stage(binaries, home, cleanup, alertmanager=pager.port)
        wait_for(3, lambda: len(stage.query("etcd_server_has_leader == 1")))

        with contextlib.contextmanager(incident)(stage) as words:
            wait_for([], lambda: [word for word in words if word not in summaries(pager)])
            # These pauses observe that nothing further happens.
            time.sleep(6 * MINUTE_S if is_long else 0)

        # The members do not run faster, so the repair counts from when they serve.
        stage.members.wait()
        fired = 'count_over_time(ALERTS{alertstate="firing"}[1h])'
        before = stage.query(fired)
        time.sleep((16 if is_long else 1) * MINUTE_S)
        late = [labels for labels in stage.query(fired) if labels not in before]
        assert not late, f"{late} started after the repair of {incident.__name__}"

        # Members list a crash loop for 15 real minutes.
        wait_for([], lambda: stage.query('ALERTS{alertstate="firing", code!="election-unstable"}'))

        # A page with several kinds of alerts would append an unrelated incident to an open one.
        for page in pager.pages:
            kinds = {tuple(map(alert["labels"].get, ("alertname", "code", "name"))) for alert in page}
            assert len(kinds) == 1, kinds
        print(f"{incident.__name__}: {len(pager.pages)} pages: {min(summaries(pager).splitlines())}")


def main() -> None:
    binaries = Path(sys.argv[1]).resolve()
    is_long = sys.argv[2:] == ["--all"]
    incidents = [blocked_peer_ports]
    if is_long:
        incidents += [
            wrong_clock,
            crashing_leaders,
            one_blocked_peer_port,
            dead_host,
            dead_member,
            lost_quorum,
        ]

    with ThreadPoolExecutor(max_workers=2) as pool:
        for result in [pool.submit(run, incident, binaries, is_long) for incident in incidents]:
            result.result()


if __name__ == "__main__":
    main()
