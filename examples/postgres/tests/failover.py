"""Breaks an example while clients write. The tests of PostgreSQL and Redis share this.

After each fault, there must be a primary with all standbys again, which the client with the DNS name
reaches. No acknowledged row may be lost, and two nodes may never acknowledge writes at once.
"""

import argparse
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from deployment import Deployment, Node
from scenarios import Scenario
from writers import Writers

RENEWAL_SECONDS = 2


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
            if number > 1:
                # The time until a session expires depends on when it was last renewed.
                time.sleep(random.uniform(0, RENEWAL_SECONDS))
            seconds = scenario(deployment, writers, primary)
            primary = check(deployment, writers)
            durations[scenario.__name__].append(seconds)

            outcome = f"{primary.name} leads term {writers.rows[-1].epoch}"
            print(f"round {number}  {scenario.__name__:20} {seconds:5.1f} s  {outcome}", flush=True)

    for name, times in durations.items():
        print(f"{name:20} median {statistics.median(times):.1f} s, {min(times):.1f} to {max(times):.1f} s")
    print(f"{len(writers.rows)} acknowledged rows, none lost, and one primary at a time")


def main(kind: type[Node], scenarios: list[Scenario], quick: list[Scenario]) -> None:
    by_name = {scenario.__name__: scenario for scenario in scenarios}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("server", type=Path, help="tenured, with tenure beside it")
    parser.add_argument("--rounds", type=int, default=1, help="how often to run each scenario")
    parser.add_argument("--all", action="store_true", help="run all scenarios instead of a quick selection")
    parser.add_argument("--only", choices=by_name, nargs="+", default=[], help="run these scenarios")
    parser.add_argument("--members", type=int, choices=(1, 3), default=3, help="kill_member needs 3")
    options = parser.parse_args()
    chosen = [by_name[name] for name in options.only] or (scenarios if options.all else quick)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    # The nodes may run as another user.
    home = Path(tempfile.mkdtemp(prefix="tenure-failover-"))
    home.chmod(0o755)
    deployment = Deployment(options.server.resolve(), kind, home, options.members)
    writers = Writers(deployment)
    try:
        run(deployment, writers, chosen, options.rounds)
    except BaseException:
        for node in filter(lambda node: node.log.exists(), deployment.all_nodes):
            subprocess.run(["tail", "--verbose", "--lines=20", node.log], check=False)
        print(f"failed; the data and logs stay in {home}", flush=True)
        raise
    finally:
        writers.stopped.set()
        deployment.close()
    shutil.rmtree(home)
