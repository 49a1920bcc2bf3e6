"""Runs scenarios of `test`, and some more, with Patroni on the v2 API.

The first scenario is `bootstrap` or `migrate`. The latter needs etcd from .ci/peers.sh. `vip` needs
root, iproute2 and Debian's vip-manager.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import scenarios
from cluster import Cluster, Failure, Member, Node, Program, add_arguments, call, wait_for

PEERS = Path(os.environ.get("TENURE_PEERS", Path.home() / ".cache/tenure-peers"))
VIRTUAL_IP = "192.0.2.1"


class V2Member(Member):
    def command(self) -> list[str]:
        secured = (self.directory / "tenured.yml").read_text(encoding="utf-8")
        (self.directory / "v2.yml").write_text(f"{secured}\nenable-v2: true\n", encoding="utf-8")
        return [self.cluster.server, "--config-file", "v2.yml"]


class V2Node(Node):
    def command(self) -> list[str]:
        command = super().command()
        text = self.configuration.read_text(encoding="utf-8").replace("etcd3:", "etcd:")
        if self.cluster.etcd.running():
            text = re.sub(r"  hosts: .*", f"  hosts: {self.cluster.etcd.address}", text)
        self.configuration.write_text(text, encoding="utf-8")
        return command


class Etcd(Program):
    """The source of a migration. It has a member's certificate, so only its address differs."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__("etcd", cluster.directory / "etcd", None)
        self.address = f"127.0.0.1:{cluster.port + 7}"
        self.peer_url = f"http://127.0.0.1:{cluster.port + 8}"

    def command(self) -> list[str]:
        key = next((self.directory.parent / "t1").glob("*.key"))
        return [
            str(PEERS / "etcd-3.4.23/etcd"),
            "--enable-v2",
            f"--cert-file={key.with_suffix('.crt')}",
            f"--key-file={key}",
            f"--listen-client-urls=https://{self.address}",
            f"--advertise-client-urls=https://{self.address}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            f"--initial-cluster=default={self.peer_url}",
        ]


class VipManager(Program):
    """vip-manager for one node, on the interface that `test-v2` has created for it."""

    def __init__(self, node: Node) -> None:
        super().__init__("vip", node.directory / "vip", None)
        self.node = node

    def command(self) -> list[str]:
        return [
            "vip-manager",
            f"--ip={VIRTUAL_IP}",
            "--netmask=32",
            f"--interface=vip-{self.node.name}",
            "--interval=200",
            "--trigger-key=/service/demo/leader",
            f"--trigger-value={self.node.name}",
            f"--dcs-endpoints=https://{self.node.cluster.members[0].address}",
            "--etcd-ca-file=../certificates/ca.crt",
            "--etcd-cert-file=../certificates/patroni.crt",
            "--etcd-key-file=../certificates/patroni.key",
        ]

    def has_address(self) -> bool:
        command = ["ip", "address", "show", f"vip-{self.node.name}"]
        return VIRTUAL_IP in subprocess.check_output(command, text=True)


class V2Cluster(Cluster):
    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self.members = [V2Member(number, self) for number in (1, 2, 3)]
        self.nodes = [V2Node(number, self) for number in (1, 2, 3)]
        self.etcd = Etcd(self)

    def admit_patroni(self) -> None:
        role = "patroni:readwrite:/_tenure/v2/keys/service/demo/"
        self.tenure("user", "add", "patroni", "--no-password", "--role", role)
        if self.with_password:
            self.password = self.tenure("user", "add", "deploy", "--role", "patroni").strip()


class V2Trial(scenarios.Trial):
    def check_names(self) -> None:
        """Checks nothing, because DNS names need Patroni's v3 keys."""


def migrate(trial: V2Trial) -> str:
    """Bootstraps on etcd, and moves to Tenure as docs/guides/migrating-from-etcd.md describes."""
    cluster = trial.cluster
    etcd = cluster.etcd
    cluster.secure()
    etcd.start()
    wait_for("etcd", lambda: call(f"https://{etcd.address}/health", tls=cluster.tls)[0] == 200, 60)
    scenarios.bootstrap(trial)
    trial.begin()
    primary = cluster.primary()

    def postmasters() -> list[str]:
        return [(node.data / "postmaster.pid").read_text().split()[0] for node in cluster.nodes]

    before = postmasters()
    cluster.patronictl("pause", "--wait").check_returncode()
    for node in cluster.nodes:
        node.signal(signal.SIGTERM)
    for node in cluster.nodes:
        node.wait()

    source = ["--from", etcd.address, "--from-cacert", str(cluster.directory / "ca.crt")]
    report = cluster.tenure("migrate", *source, "--until-caught-up")
    if not report.endswith("both sides agree\n"):
        raise Failure(report)
    etcd.signal(signal.SIGKILL)
    etcd.wait()

    for node in cluster.nodes:
        node.start()
    wait_for("three paused nodes", lambda: all(node.state().get("pause") for node in cluster.nodes), 60)
    cluster.wait_whole()
    cluster.patronictl("resume", "--wait").check_returncode()
    if postmasters() != before:
        raise Failure("PostgreSQL was restarted")
    return f"no restart of PostgreSQL, {trial.unmoved(primary):.1f} s without writes"


def leader(trial: V2Trial) -> str:
    """Kills Tenure's leader. The primary must go on refreshing its key."""
    cluster = trial.cluster
    primary = cluster.primary()
    member = cluster.leading_member()
    member.signal(signal.SIGKILL)
    member.wait()

    successor = cluster.leading_member()
    indexes = set()

    def is_refreshed_twice() -> bool:
        status, body = successor.call("/v2/keys/service/demo/leader")
        if status == 200:
            indexes.add(body["node"]["modifiedIndex"])
        return len(indexes) > 2

    wait_for("two refreshes of the leader key", is_refreshed_twice, 30)
    member.start()
    cluster.wait_members()
    return f"{member.name} was killed, {trial.unmoved(primary):.1f} s without writes"


def vip(trial: V2Trial) -> str:
    """Switches over. vip-manager must follow the primary."""
    managers = [VipManager(node) for node in trial.cluster.nodes]
    for manager in managers:
        manager.start()

    def is_on_primary() -> bool:
        return [manager.node for manager in managers if manager.has_address()] == [trial.cluster.primary()]

    wait_for("the virtual IP on the primary", is_on_primary, 30)
    result = scenarios.switchover(trial)
    wait_for("the virtual IP on the new primary", is_on_primary, 30)

    for manager in managers:
        manager.signal(signal.SIGKILL)
        manager.wait()
    return result


def main() -> None:
    shared = ("bootstrap", "switchover", "kill", "pause", "outage", "rolling", "both")
    known = {name: getattr(scenarios, name) for name in shared}
    known |= {"migrate": migrate, "leader": leader, "vip": vip}
    parser = argparse.ArgumentParser(prog="test-v2", description=__doc__)
    parser.add_argument("scenarios", nargs="+", choices=known)
    parser.add_argument("--dir", type=Path, default=Path("/tmp"), help="parent of the data directory")
    add_arguments(parser)
    options = parser.parse_args()
    if options.scenarios[0] not in ("bootstrap", "migrate"):
        parser.error("the first scenario must be bootstrap or migrate")

    for number in (signal.SIGALRM, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit("timed out or terminated"))
    scenarios.MAY_DEMOTE.add(vip)
    chosen = [known[name] for name in options.scenarios]
    sys.exit(0 if scenarios.run_round(options, 1, chosen, V2Cluster, V2Trial) else 1)


if __name__ == "__main__":
    main()
