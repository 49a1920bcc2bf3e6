#!/usr/bin/env python3
"""Members for the tests of the libraries, and their faults.

    cluster.py run PROGRAM COMMAND...   runs a command beside members of this program
    cluster.py freeze|thaw|kill|start all|leader|0|1|2
    cluster.py break LOCK REASON        ends the lock of whoever holds it
    cluster.py queued LOCK COUNT        waits until so many wait for a lock
    cluster.py stands ELECTION          waits until a candidate waits
    cluster.py ranks ELECTION 9,4       waits until the eligible candidates have these ranks
    cluster.py settle ELECTION SECONDS  sets the settling period
    cluster.py member PROGRAM FOLDER    runs one member for a test; see `serve_member`

The command of `run` finds the members in TENURE_ENDPOINTS, and this program in TENURE_FAULTS.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from launcher import Members, free_ports, post, url

MEMBERS = range(3)


class Cluster(Members):
    """Members whose ports and process IDs are kept in a folder, so that other processes can use them."""

    def __init__(self, home: Path, program: str = "") -> None:
        """Plan a cluster of `program`, or else read the plan in `home`."""
        path = home / "plan"
        plan: dict[str, Any] = {"program": program} if program else json.loads(path.read_text())
        super().__init__(home=home, **plan)
        if program:
            path.write_text(json.dumps({**plan, "ports": self.ports + self.peer_ports}))

    def start_missing(self, numbers: Iterable[int]) -> None:
        """Start those of these members that do not run, and wait until all serve."""
        for number in numbers:
            if not self._pid(number):
                self.start(number)
                (self.home / f"pid{number}").write_text(str(self.processes[number].pid))
        self.wait()

    def signal(self, number: int, what: signal.Signals) -> None:
        """Send a signal to a member that runs."""
        pid = self._pid(number)
        if pid:
            os.kill(pid, what)
        if what == signal.SIGKILL:
            (self.home / f"pid{number}").unlink(missing_ok=True)

    def wait_until_gone(self, number: int) -> None:
        """Wait until a killed member's port is closed. Until then, it accepts calls and loses them."""
        with contextlib.suppress(ConnectionError):
            for _ in self._attempts(f"member {number} still listens"):
                socket.create_connection(("127.0.0.1", self.ports[number]), timeout=5).close()

    def break_lock(self, name: str, reason: str) -> None:
        """End the lock of whoever holds it."""
        found = post(self.ports[0], "/v1/locks/inspect", {"name": name})
        request = {"name": name, "token": found["holders"][0]["token"], "reason": reason}
        post(self.ports[0], "/v1/locks/break", request)

    def queued(self, name: str, count: str) -> None:
        """Wait until so many clients wait for a lock."""
        while True:
            lock = post(self.ports[0], "/v1/locks/inspect", {"name": name}).get("lock")
            if isinstance(lock, dict) and int(lock.get("waiter_count", 0)) >= int(count):
                return
            time.sleep(0.01)

    def stands(self, name: str) -> None:
        """Wait until a candidate of an election waits."""
        question = {"name": name, "detail": True}
        while not post(self.ports[0], "/v1/elections/leader", question).get("candidates"):
            time.sleep(0.01)

    def ranks(self, name: str, expected: str) -> None:
        """Wait until the eligible candidates of an election have these ranks, the best first."""
        for _ in self._attempts(f"the ranks in {name} are not {expected}"):
            found = post(self.ports[0], "/v1/elections/leader", {"name": name, "detail": True})
            eligible = [one for one in found.get("candidates", []) if not one.get("ineligible")]
            if ",".join(one.get("rank", "0") for one in eligible) == expected:
                return

    def settle(self, name: str, seconds: str) -> None:
        """Set the settling period of an election."""
        post(self.ports[0], "/v1/elections/policy", {"name": name, "set": {"settle_s": seconds}})

    def _pid(self, number: int) -> int:
        path = self.home / f"pid{number}"
        return int(path.read_text()) if path.exists() else 0


def run(program: str, command: list[str]) -> int:
    """Run a command beside a new cluster."""
    with tempfile.TemporaryDirectory() as home:
        cluster = Cluster(Path(home), str(Path(program).resolve()))
        try:
            cluster.start_missing(MEMBERS)
            more = {"TENURE_ENDPOINTS": cluster.endpoints, "TENURE_FAULTS": __file__, "TENURE_CLUSTER": home}
            return subprocess.run(command, env={**os.environ, **more}, check=False).returncode
        finally:
            for number in MEMBERS:
                # A member that has exited by itself may have been reaped.
                with contextlib.suppress(ProcessLookupError):
                    cluster.signal(number, signal.SIGKILL)


def serve_member(program: str, home: Path) -> int:
    """Run a cluster of one member, `m0`, with its data and log in `home`, until standard input ends.

    Each line of input is a command as a JSON array, and gets one line in response:

    - `["port"]`: a port of 127.0.0.1 that nobody else gets.
    - `["peer"]`: the member's peer URL.
    - `["start", URL, FLAG...]`: starts the member for clients at this URL, and waits until it listens.
    - `["kill"]`: kills it, and waits for its end.
    """
    with contextlib.closing(Members(program, home, 1, env={})) as members:
        for line in sys.stdin:
            verb, *words = json.loads(line)
            response = ""
            if verb == "port":
                response = str(free_ports(1)[0])
            elif verb == "peer":
                response = url(members.peer_ports[0])
            elif verb == "start":
                members.start(0, *words[1:], listen_client_urls=words[0], advertise_client_urls=words[0])
                members.wait_until_listening(int(words[0].rpartition(":")[2]))
            elif verb == "kill":
                members.close()
            else:
                raise ValueError(f"unknown command {verb}")
            print(response, flush=True)
    return 0


def main() -> int:
    """Do what the arguments say."""
    verb, *words = sys.argv[1:]
    if verb == "run":
        return run(words[0], words[1:])
    if verb == "member":
        return serve_member(words[0], Path(words[1]))
    cluster = Cluster(Path(os.environ["TENURE_CLUSTER"]))
    others: dict[str, Callable[..., None]] = {
        "break": cluster.break_lock,
        "queued": cluster.queued,
        "stands": cluster.stands,
        "ranks": cluster.ranks,
        "settle": cluster.settle,
    }
    if verb in others:
        others[verb](*words)
        return 0
    chosen = {"all": MEMBERS}.get(words[0])
    numbers = chosen or [cluster.find_leader() if words[0] == "leader" else int(words[0])]
    signals = {"freeze": signal.SIGSTOP, "thaw": signal.SIGCONT, "kill": signal.SIGKILL}
    if verb == "start":
        cluster.start_missing(numbers)
    else:
        for number in numbers:
            cluster.signal(number, signals[verb])
            if verb == "kill":
                cluster.wait_until_gone(number)
    return 0


if __name__ == "__main__":
    sys.exit(main())
