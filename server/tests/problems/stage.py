"""A cluster on which problems are staged, and the four views that must agree on them.

Needs a mount namespace of its own, for a small disk. The members' wall clock is moved by libfaketime,
and the rules run faster. Without an Alertmanager, the alerts fire without any delay.
"""

import base64
import contextlib
import json
import os
import re
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "clients/conformance"))
from launcher import Members, free_ports, post, url
from relay import Relay
from scrapes import start_proxy

#: Passed on, because only this module puts the launcher on the path.
__all__ = ["free_ports", "post", "url"]

ROOT = Path(__file__).resolve().parents[3]
MIB = 1 << 20
TIMEOUT_S = 60
#: The real duration of a minute of the rules, in which Prometheus scrapes four times as usual.
MINUTE_S = 4
#: The alerts that have no label `code`.
OWN_ALERTS = {
    "TenureMembersDown": "member-unreachable",
    "TenureNoLeader": "member-unhealthy",
    "TenureJobFailed": "job-failed",
    "TenureJobOverdue": "job-overdue",
}


def fetch(port: int, path: str) -> str:
    with urllib.request.urlopen(url(port) + path, timeout=10) as response:
        return str(response.read().decode())


def accelerate(config: str) -> str:
    """Shorten the durations in a file of Prometheus or Alertmanager."""
    minutes = {"s": 1 / 60, "m": 1, "h": 60, "d": 1_440}
    return re.sub(
        r"\b(\d+)([smhd])\b", lambda found: f"{round(int(found[1]) * minutes[found[2]] * MINUTE_S)}s", config
    )


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def wait_for(expected: object, observe: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    found = None
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if (found := observe()) == expected:
                return
        time.sleep(0.5)
    raise AssertionError(f"expected {expected}, but found {found}")


class RelayedMembers(Members):
    """The others reach the last member through a relay."""

    relay: Relay

    def advertised_peer_ports(self) -> list[int]:
        return [*self.peer_ports[:-1], self.relay.port]


class Stage:
    """Three members on a small disk, and a Prometheus that watches them."""

    def __init__(
        self,
        binaries: Path,
        home: Path,
        cleanup: contextlib.ExitStack,
        alertmanager: int | None = None,
        **flags: object,
    ) -> None:
        self.flags = flags
        self.binaries = binaries
        self.home = home
        self.stops: Counter[tuple[str, str]] = Counter()
        self.seen: set[str] = set()
        self.disk = home / "disk"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2G", "tmpfs", self.disk], check=True)
        cleanup.callback(subprocess.check_call, ["umount", str(self.disk)])

        self.set_clock(0)
        self.issue_certificate(days=365)
        self.environment = os.environ | {
            "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
            "FAKETIME_CACHE_DURATION": "1",
            "DONT_FAKE_MONOTONIC": "1",
        }
        self.members = RelayedMembers(binaries / "tenured", self.disk)
        self.members.relay = Relay(free_ports(1)[0], self.members.peer_ports[-1])
        cleanup.callback(self.members.close)
        for number in range(3):
            self.start_member(number)
        self.members.wait()

        self.prometheus, self.proxy = free_ports(2)
        start_proxy(self.proxy, [url(port) + "/metrics" for port in self.members.ports], cleanup)
        cleanup.callback(cleanup.enter_context(self.start_prometheus(alertmanager)).kill)

    def start_member(self, number: int) -> None:
        self.members.env = self.environment | {"FAKETIME_TIMESTAMP_FILE": str(self.home / f"clock{number}")}
        self.members.start(
            number,
            "--compact-when-full=false",
            listen_client_urls=f"{url(self.members.ports[number])},https://127.0.0.1:{free_ports(1)[0]}",
            cert_file=self.home / "member.crt",
            key_file=self.home / "member.key",
            quota_backend_bytes=4 * MIB,
            **self.flags,
        )

    def restart_member(self, number: int, binaries: Path) -> None:
        self.members.processes[number].terminate()
        self.members.processes[number].wait()
        self.members.program = binaries / "tenured"
        self.start_member(number)
        self.members.wait()

    def start_prometheus(self, alertmanager: int | None) -> subprocess.Popen[bytes]:
        rules = accelerate((ROOT / "grafana/rules.yml").read_text())
        if alertmanager is None:
            rules = re.sub(r"for: \d+s", "for: 0s", rules)
        (self.home / "rules.yml").write_text(rules)

        receivers = [{"targets": [f"127.0.0.1:{alertmanager}"]}] if alertmanager else []
        targets = [{"targets": self.members.endpoints.split(",")}]
        # The thousands of series of the other methods would take a third of a core at this pace.
        kept = [{"source_labels": ["grpc_method"], "regex": "|Put|Range|Stand|Register", "action": "keep"}]
        job = {
            "job_name": "tenure",
            "static_configs": targets,
            "metric_relabel_configs": kept,
            "proxy_url": url(self.proxy),
        }
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "alerting": {"alertmanagers": [{"static_configs": receivers}]},
            "scrape_configs": [job],
        }
        (self.home / "prometheus.yml").write_text(json.dumps(config))
        command = [
            "prometheus",
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            "--log.level=error",
        ]
        return subprocess.Popen(
            [*command, f"--web.listen-address=127.0.0.1:{self.prometheus}"], cwd=self.home
        )

    def issue_certificate(self, days: int) -> None:
        key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout member.key"
        command = f"openssl req -x509 {key} -subj /CN=member -days {days} -out member.crt"
        subprocess.run(command.split(), cwd=self.home, check=True, capture_output=True)

    def set_clock(self, minutes: int, members: Iterable[int] = range(3)) -> None:
        for number in members:
            (self.home / "clock.new").write_text(f"+{minutes}m\n")
            (self.home / "clock.new").replace(self.home / f"clock{number}")

    def advance_to(self, minutes: int) -> None:
        """Move the clock ahead, and wait until the first member has looked for problems at that time."""
        self.set_clock(minutes)
        target_ms = (time.time() + 60 * minutes) * 1000
        wait_for(True, lambda: int(self.call("/v1/problems/list")["checked_unix_ms"]) >= target_ms)

    def leave_free(self, mebibytes: int) -> None:
        """Resize the disk so that this much is free."""
        stats = os.statvfs(self.disk)
        size = (stats.f_blocks - stats.f_bfree) * stats.f_frsize + mebibytes * MIB
        options = ["--options-mode", "ignore", "-o", f"remount,size={size}"]
        subprocess.run(["mount", *options, self.disk], check=True)

    def call(self, path: str, **request: object) -> dict[str, Any]:
        return post(self.members.ports[0], path, request)

    def tenure(self, words: str, exit_code: int | None = 0) -> str:
        command = [str(self.binaries / "tenure"), "--endpoints", self.members.endpoints, *words.split()]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert exit_code in (None, result.returncode), result
        return result.stdout

    def open_session(self) -> str:
        return str(self.call("/v1/sessions/open", ttl=3_600)["session"]["id"])

    def expire(self, session: str) -> None:
        """End a session without waiting for its owner, as after its TTL."""
        self.call("/v1/sessions/kill", session=session, skip_delay=True)

    def register(self, service: str, host: str, session: str = "0", health: str = "PASSING") -> None:
        """Register an instance, or change its health."""
        instance = {"service": service, "id": host, "incarnation": 1 + self.stops[service, host]}
        registration = instance | {"machine": host, "session": session, "ttl_s": 3_600}
        self.call("/v1/registry/register", registration=registration, health=f"HEALTH_{health}")
        heartbeat = instance | {"health": f"HEALTH_{health}", "confirmed": True}
        self.call("/v1/registry/beat", heartbeats=[heartbeat])

    def stop(self, service: str, host: str) -> None:
        self.stops[service, host] += 1
        self.call("/v1/registry/deregister", service=service, id=host, incarnation=self.stops[service, host])

    def put(self, key: str, value: str) -> None:
        self.call("/v3/kv/put", key=encode(key), value=encode(value))

    def alerting_codes(self) -> set[str]:
        alerts = json.loads(fetch(self.prometheus, "/api/v1/alerts"))["data"]["alerts"]
        firing = [alert["labels"] for alert in alerts if alert["state"] == "firing"]
        return {labels.get("code", OWN_ALERTS.get(labels["alertname"], "")) for labels in firing} - {""}

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of each series in the result."""
        path = "/api/v1/query?" + urllib.parse.urlencode({"query": expression})
        return [series["metric"] for series in json.loads(fetch(self.prometheus, path))["data"]["result"]]

    def alerts_so_far(self) -> set[str]:
        """Return the alerts that have ever fired for a problem, once the present has been scraped."""
        now_s = time.time()
        wait_for(True, lambda: bool(self.query(f"min(timestamp(up)) > {now_s + 2}")))
        fired = self.query('count_over_time(ALERTS{alertstate="firing", code!=""}[1h])')
        return {str(labels) for labels in fired}

    def console(self) -> dict[str, Any]:
        command = [
            "node",
            "--no-warnings",
            str(Path(__file__).with_name("console.mjs")),
        ]
        return dict(json.loads(subprocess.check_output([*command, url(self.members.ports[0])])))

    def expect(self, *subjects: str) -> None:
        """Wait until all views show exactly these problems. Each is a code, and a name unless a member's."""

        def describe(report: dict[str, Any]) -> set[str]:
            return {
                one["code"] if one["kind"] in ("cluster", "member") else f"{one['code']} {one['name']}"
                for one in report.get("problems", [])
            }

        codes = {subject.split()[0] for subject in subjects}
        wait_for(set(subjects), lambda: describe(self.call("/v1/problems/list")))
        wait_for(set(subjects), lambda: describe(json.loads(self.tenure("doctor -o json", None))))
        wait_for(set(subjects), lambda: describe(self.console()))
        services = {subject.split()[1] for subject in subjects if subject.startswith("service-")}
        wait_for(True, lambda: services <= set(self.console()["services"]))
        wait_for(codes, self.alerting_codes)
        self.seen |= codes
        print("found:", ", ".join(sorted(codes)) or "nothing", flush=True)
