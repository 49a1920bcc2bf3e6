"""Tests the Helm chart's backup and restore: chart-restore.py HELM CHART BINARIES.

Runs the commands of the rendered containers as processes. Directories stand for claims and secrets,
and loopback ports for the addresses of pods.
"""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

PODS = ["tenure-0", "tenure-1", "tenure-2"]
CLIENT_PORT = 2379
PEER_PORT = 2380
METRICS_PORT = 2381
TIMEOUT_SECONDS = 90


def free_ports() -> dict[tuple[str, int], int]:
    """Return a distinct loopback port for each port of each pod."""
    with ExitStack() as listeners:
        return {
            (pod, port): listeners.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for pod in PODS
            for port in (CLIENT_PORT, PEER_PORT, METRICS_PORT)
        }


class Release:
    """A release named `tenure`, with the part of Kubernetes that runs its pods."""

    def __init__(self, helm: str, chart: str, binaries: Path, home: Path) -> None:
        self.helm = helm
        self.chart = chart
        self.binaries = binaries
        self.home = home
        self.namespace = "default"
        self.ports = free_ports()
        self.objects: dict[str, Any] = {}
        self.members: dict[str, subprocess.Popen[bytes]] = {}

        self.secrets = home / "secrets"
        hosts = ",".join(f"{pod}=127.0.0.1:{10 * number + 10}" for number, pod in enumerate(PODS))
        secure = [str(binaries / "tenure"), "secure", f"--hosts={hosts}", f"--out={self.secrets}"]
        subprocess.run(secure, check=True, stdout=subprocess.DEVNULL)
        for pod in PODS:
            for suffix in ("crt", "key"):
                shutil.copy(self.secrets / pod / f"server.{suffix}", self.secrets / f"{pod}.{suffix}")

    def render(self, values: str) -> None:
        """Render the chart with backups and these values."""
        command = [self.helm, "template", "tenure", self.chart, "--namespace", self.namespace]
        command += ["--set", f"backup.schedule=@hourly,backup.claim=backups,{values}"]
        manifests = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout
        self.objects = {item["kind"]: item for item in yaml.safe_load_all(manifests) if item}

    def claim(self, name: str) -> Path:
        """Return the directory of a claim, which is empty at its first use."""
        directory = self.home / "claims" / name
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def command(self, template: Any, pod: str) -> list[str]:
        """Return the command of a pod, with local paths and addresses."""
        container = template["spec"]["containers"][0]
        volumes = {"data": self.claim(f"data-{pod}")} if pod in PODS else {}
        for volume in template["spec"]["volumes"]:
            claim = volume.get("persistentVolumeClaim")
            volumes[volume["name"]] = self.claim(claim["claimName"]) if claim else self.secrets

        paths = {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]}
        paths["/usr/local/bin"] = self.binaries
        address = rf"(?:0\.0\.0\.0|(tenure-\d)\.tenure-members\.{self.namespace}\.svc):(\d+)"

        def localize(word: str) -> str:
            word = word.replace("$(POD_NAME)", pod).replace("$(POD_NAMESPACE)", self.namespace)
            word = re.sub("|".join(paths), lambda found: str(paths[found[0]]), word)
            return re.sub(address, lambda found: self.address(found[1] or pod, int(found[2])), word)

        return [localize(word) for word in container["command"] + container["args"]]

    def address(self, pod: str, port: int) -> str:
        """Return the loopback address that stands for a port of a pod."""
        return f"127.0.0.1:{self.ports[pod, port]}"

    def run_job(self, job: Any) -> subprocess.CompletedProcess[str]:
        """Run the pod of a Job to its end."""
        command = self.command(job["spec"]["template"], "job")
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_SECONDS)

    def start(self, pods: list[str]) -> None:
        """Start those of the StatefulSet's pods that do not run."""
        for pod in pods:
            if pod not in self.members or self.members[pod].poll() is not None:
                command = self.command(self.objects["StatefulSet"]["spec"]["template"], pod)
                with (self.home / f"{pod}.log").open("a") as log:
                    self.members[pod] = subprocess.Popen(command, stdout=log, stderr=log)

    def stop(self) -> None:
        """Kill all members."""
        for member in self.members.values():
            member.kill()
            member.wait()
        self.members.clear()

    def tenure(self, pod: str, *args: str) -> str | None:
        """Run `tenure` as the administrator against a pod. Return its output, or None if it fails."""
        command = [str(self.binaries / "tenure"), f"--endpoints=https://{self.address(pod, CLIENT_PORT)}"]
        for flag, file in (("cacert", "ca.crt"), ("cert", "root.crt"), ("key", "root.key")):
            command.append(f"--{flag}={self.secrets / file}")

        result = subprocess.run([*command, *args], capture_output=True, text=True, check=False)
        return result.stdout.strip() if result.returncode == 0 else None

    def passes_liveness_probe(self, pod: str) -> bool:
        """Return whether the port of the pod's liveness probe accepts connections."""
        container = self.objects["StatefulSet"]["spec"]["template"]["spec"]["containers"][0]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        port = ports[container["livenessProbe"]["tcpSocket"]["port"]]

        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports[pod, port])) == 0

    def wait_for_value(self, colour: str) -> None:
        """Run all pods, and restart those that exit, until each serves this value."""

        def all_serve() -> bool:
            self.start(PODS)
            return all(self.tenure(pod, "get", "colour") == colour for pod in PODS)

        wait_until(f"all members serve {colour}", all_serve)


def wait_until(what: str, condition: Callable[[], bool]) -> None:
    """Poll a condition, and fail after `TIMEOUT_SECONDS`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def restore(release: Release, file: str) -> None:
    """Follow docs/recovery.md until the members are about to start."""
    release.stop()
    for pod in PODS:
        shutil.rmtree(release.claim(f"data-{pod}"))

    # A mistyped name leaves the volume ready for the next attempt.
    release.render("clusterState=existing,restore.file=mistyped.db")
    assert release.run_job(release.objects["Job"]).returncode != 0

    release.render(f"clusterState=existing,restore.file={file}")
    assert release.objects["StatefulSet"]["spec"]["replicas"] == 0
    restored = release.run_job(release.objects["Job"])
    assert restored.returncode == 0, restored.stderr

    release.render("clusterState=existing")


def overwrite(release: Release) -> int:
    """Change the value that the backup has, and return the revision of the change."""
    written = release.tenure(PODS[0], "put", "colour", "red")
    assert written is not None
    return int(written.split()[-1])


def test_restore(release: Release) -> None:
    """Back up a cluster, and restore the file in its namespace and then in another one."""
    release.render("clusterState=new")
    release.start(PODS)
    wait_until("a write succeeds", lambda: release.tenure(PODS[0], "put", "colour", "blue") is not None)
    release.wait_for_value("blue")

    saved = release.run_job(release.objects["CronJob"]["spec"]["jobTemplate"])
    assert saved.returncode == 0, saved.stderr
    (backup,) = release.claim("backups").glob("*.db")
    first_revision = overwrite(release)

    # While the restored member is late, the others exit instead of founding an empty cluster.
    restore(release, backup.name)
    release.start(PODS[1:])
    for pod in PODS[1:]:
        assert release.members[pod].wait(TIMEOUT_SECONDS) != 0

    release.wait_for_value("blue")
    second_revision = overwrite(release)
    assert second_revision > first_revision

    # A rollback of the release runs the Job again, which must not bring the backup back.
    release.stop()
    release.render(f"clusterState=existing,restore.file={backup.name}")
    assert "not empty" in release.run_job(release.objects["Job"]).stderr
    release.render("clusterState=existing")
    release.wait_for_value("red")

    # In another namespace, the members have other addresses and another cluster token.
    release.namespace = "other"
    release.ports = free_ports()
    restore(release, backup.name)
    release.start(PODS[:1])
    wait_until("the waiting member passes its probe", lambda: release.passes_liveness_probe(PODS[0]))

    release.wait_for_value("blue")
    assert overwrite(release) > second_revision


def main(helm: str, chart: str, binaries: str) -> None:
    """Run the test, and print the members' logs if it fails."""
    with tempfile.TemporaryDirectory() as home:
        release = Release(helm, chart, Path(binaries).resolve(), Path(home))
        try:
            test_restore(release)
        except Exception:
            for log in sorted(Path(home).glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            release.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
