"""Tests that Patroni before 4.1.1 keeps its primary with a password and --legacy-etcd-auth.

The database stays idle, because a node that writes to the store logs in again and so hides a
failure. Patroni runs on the system's Python, with the packages that .ci/steps/tools.sh installs.
"""

import argparse
import base64
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from cluster import Cluster, Failure, Member, Node, call, wait_for
from scenarios import Trial

PEERS = Path(os.environ.get("TENURE_PEERS", Path.home() / ".cache/tenure-peers"))
TOKEN_SECONDS = 5
# PostgreSQL writes one more record to its log up to 15 s after the last transaction.
IDLE_SECONDS = 16


class LegacyMember(Member):
    """A member without TLS, so that no certificate can stand in for a login."""

    def __init__(self, number: int, cluster: Cluster) -> None:
        super().__init__(number, cluster)
        self.peer_url = f"http://127.0.0.1:{cluster.port + 2 * number}"

    def command(self) -> list[str]:
        peers = ",".join(f"{member.name}={member.peer_url}" for member in self.cluster.members)
        return [
            self.cluster.server,
            f"--name={self.name}",
            "--data-dir=data",
            f"--listen-client-urls=http://{self.address}",
            f"--advertise-client-urls=http://{self.address}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster={peers}",
            "--bcrypt-cost=4",
            # Unlike a simple token, a JWT expires although it is in use.
            f"--auth-token=jwt,sign-method=HS256,priv-key=../jwt.key,ttl={TOKEN_SECONDS}s",
            *self.cluster.flags,
        ]

    def call(self, path: str, body: dict | None = None, timeout: float = 3.0) -> tuple[int, dict | None]:
        return call(f"http://{self.address}{path}", body, timeout=timeout)

    def leads(self) -> bool:
        """Reads the metrics, which need no login."""
        if not self.ready():
            return False
        with urllib.request.urlopen(f"http://{self.address}/metrics", timeout=10) as response:
            return b"etcd_server_is_leader 1" in response.read().splitlines()


class LegacyNode(Node):
    def certificates(self) -> Path:
        """Copies nothing, because `command` removes the TLS settings."""
        return self.directory

    def command(self) -> list[str]:
        super().command()
        text = self.configuration.read_text(encoding="utf-8")
        text = re.sub(r"(?m)^  (protocol|cacert|cert|key): .*\n", "", text)
        self.configuration.write_text(text, encoding="utf-8")

        path = f"PYTHONPATH={self.cluster.directory / 'python'}"
        return ["env", path, "/usr/bin/python3", "-m", "patroni", str(self.configuration)]


class LegacyCluster(Cluster):
    """A cluster that has its users, and starts with authentication disabled."""

    def __init__(self, directory: Path, port: int) -> None:
        super().__init__(directory, os.environ["TENURED"], port, "postgres" if os.getuid() == 0 else None)
        self.members = [LegacyMember(number, self) for number in (1, 2, 3)]
        self.nodes = [LegacyNode(number, self) for number in (1, 2, 3)]
        self.flags = ["--legacy-etcd-auth"]
        self.password = secrets.token_hex()

    def run_tenure(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        endpoints = ",".join(member.address for member in self.members)
        environment = {"TENURE_ENDPOINTS": endpoints, "TENURE_USER": f"root:{self.password}"}
        command = [os.environ["TENURE"], *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)

    def tenure(self, *arguments: str) -> str:
        ran = self.run_tenure(*arguments)
        if ran.returncode != 0:
            raise Failure(f"tenure {arguments[0]}: {ran.stderr.strip()}")
        return ran.stdout

    def secure(self) -> None:
        (self.directory / "jwt.key").write_text(secrets.token_hex(), encoding="utf-8")

    def admit_patroni(self) -> None:
        self.tenure("user", "add", f"root:{self.password}", "--role", "root")
        self.tenure("user", "add", f"deploy:{self.password}", "--role", "patroni:readwrite:/service/demo/")

    def whole(self) -> bool:
        # Patroni 3.0.2 lacks the state "streaming".
        roles = self.roles().values()
        is_running = all(state in ("running", "streaming") for _, state in roles)
        return is_running and sorted(role for role, _ in roles) == ["leader", "replica", "sync_standby"]


def wait_idle(cluster: Cluster) -> None:
    """Waits until the nodes have stopped writing their log positions to the store."""
    member_keys = {
        "key": base64.b64encode(b"/service/demo/members/").decode(),
        "range_end": base64.b64encode(b"/service/demo/members0").decode(),
    }
    first_seen: dict[str, float] = {}

    def is_idle() -> bool:
        status, body = cluster.members[0].call("/v3/kv/range", member_keys)
        now = time.monotonic()
        return status == 200 and now - first_seen.setdefault(str(body["kvs"]), now) > IDLE_SECONDS

    wait_for("an idle database", is_idle, 120)


def wait_renewals(trial: Trial) -> None:
    """Waits until the primary has renewed its lease twice more."""
    renewed = "the leader with the lock"
    target = len(trial.logged(renewed)) + 2
    wait_for("two renewals by the primary", lambda: len(trial.logged(renewed)) >= target, 20)


def outlive_tokens(trial: Trial) -> None:
    """Waits until the primary has renewed its lease after all current tokens have expired."""
    expiry = time.monotonic() + TOKEN_SECONDS + 1
    while time.monotonic() < expiry:
        wait_renewals(trial)


def check_watches(cluster: Cluster) -> None:
    """Pauses and resumes Patroni through the primary. The replicas learn of it only by their watches."""
    primary = cluster.primary()
    for pause in (True, None):
        status, _ = call(f"{primary.rest}/config", {"pause": pause}, method="PATCH", timeout=15)
        if status != 200:
            raise Failure(f"PATCH /config of {primary.name}: {status}")

        wait_for(
            f"pause={pause} on all nodes",
            lambda pause=pause: all(node.state().get("pause") is pause for node in cluster.nodes),
            15,
        )


def enable_authentication(trial: Trial) -> None:
    trial.cluster.tenure("auth", "enable")
    wait_renewals(trial)
    check_watches(trial.cluster)


def expire_tokens(trial: Trial) -> None:
    outlive_tokens(trial)
    check_watches(trial.cluster)
    if not trial.logged("invalid auth token"):
        raise Failure("no node has noticed an expired token")


def kill_raft_leader(trial: Trial) -> None:
    cluster = trial.cluster
    member = cluster.leading_member()
    member.signal(signal.SIGKILL)
    member.wait()
    cluster.leading_member()
    wait_renewals(trial)

    member.start()
    cluster.wait_members()
    check_watches(cluster)


def restart_replica(trial: Trial) -> None:
    """Restarts a Patroni, which then lists the members before it logs in."""
    primary = trial.cluster.primary()
    node = next(node for node in trial.cluster.nodes if node is not primary)
    node.signal(signal.SIGTERM)
    node.wait()

    node.start()
    wait_for(f"{node.name} to run again", lambda: node.state().get("state") == "running", 30)


def check_doctor(cluster: LegacyCluster) -> None:
    """Restarts the members without the flag. Only then may they report the problem."""

    def is_reported() -> bool:
        report = json.loads(cluster.run_tenure("doctor", "-o", "json").stdout)
        return any(problem["code"] == "legacy-login" for problem in report["problems"])

    if is_reported():
        raise Failure("doctor reports legacy-login in spite of the flag")

    cluster.flags = []
    for member in cluster.members:
        member.signal(signal.SIGKILL)
        member.wait()
        member.start()
    cluster.wait_members()
    wait_for("the problem legacy-login", is_reported, 60)


def run(cluster: LegacyCluster) -> None:
    trial = Trial(cluster, 1)
    cluster.start()
    cluster.wait_whole()
    wait_idle(cluster)
    primary = cluster.primary()
    before = primary.state()
    print(f"Patroni {before['patroni']['version']}: {primary.name} is the primary", flush=True)

    for step in (enable_authentication, expire_tokens, kill_raft_leader, restart_replica):
        trial.begin()
        step(trial)

        if demotions := trial.logged("demot"):
            raise Failure(f"{step.__name__}: demoted: {demotions[0]}")
        if cluster.primary() is not primary or primary.state()["timeline"] != before["timeline"]:
            raise Failure(f"{step.__name__}: {primary.name} has not stayed the primary of its timeline")
        print(f"{step.__name__:22}  ok  {time.monotonic() - trial.began:.0f} s", flush=True)

    check_doctor(cluster)
    print("without the flag, doctor reports legacy-login", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="test-legacy", description=__doc__)
    parser.add_argument(
        "--patroni",
        type=Path,
        default=PEERS / "patroni-3.0.2",
        help="the folder that contains the Python package (default: Debian 12's, from .ci/peers.sh)",
    )
    parser.add_argument("--port", type=int, default=24000, help="the first of 40 ports")
    options = parser.parse_args()
    if not (options.patroni / "patroni").is_dir():
        parser.error(f"{options.patroni} does not contain Patroni; run .ci/steps/tools.sh")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    cluster = LegacyCluster(Path(tempfile.mkdtemp(prefix="tenure-patroni-")), options.port)
    # The nodes may run as another user, who cannot read the original.
    shutil.copytree(options.patroni, cluster.directory / "python")
    try:
        run(cluster)
    except Failure as failure:
        sys.exit(f"FAILED: {failure}; the logs are in {cluster.directory}")
    finally:
        # Without the flag, a node cannot shut down in time.
        for node in cluster.nodes:
            if node.running():
                node.crash()
        cluster.stop()
    shutil.rmtree(cluster.directory)


if __name__ == "__main__":
    main()
