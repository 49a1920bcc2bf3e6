"""Stages every problem code, finds it in the API, `tenure doctor` and a real Prometheus' alerts, and
sees it gone after its remedy.

    problems.py BIN

Needs a mount namespace of its own, for a small disk. The members' wall clock is moved by libfaketime,
and the alerts fire without their usual delay.
"""

import base64
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "clients/conformance"))
from launcher import Members, free_ports, post, url

ROOT = Path(__file__).resolve().parents[2]
MIB = 1 << 20
TIMEOUT_S = 60
#: The codes with an alert other than TenureProblem.
OWN_ALERTS = {
    "TenureMembersDown": "member-unreachable",
    "TenureNoLeader": "member-unhealthy",
    "TenureServicesProtected": "service-protected",
    "TenureElectionsWithoutLeader": "election-vacant",
    "TenureDiskLowSpace": "low-disk-space",
    "TenureCertificateExpiresSoon": "certificate-expiry",
    "TenureJobFailed": "job-failed",
    "TenureJobOverdue": "job-overdue",
}


def fetch(port: int, path: str) -> str:
    with urllib.request.urlopen(url(port) + path, timeout=10) as response:
        return str(response.read().decode())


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


class Stage:
    """Three members on a small disk, and a Prometheus that watches them."""

    def __init__(self, binaries: Path, home: Path, cleanup: contextlib.ExitStack) -> None:
        self.binaries = binaries
        self.home = home
        self.seen: set[str] = set()
        self.disk = home / "disk"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2G", "tmpfs", self.disk], check=True)
        cleanup.callback(subprocess.check_call, ["umount", str(self.disk)])

        self.set_clock(0)
        self.issue_certificate(days=365)
        environment = os.environ | {
            "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
            "FAKETIME_TIMESTAMP_FILE": str(home / "clock"),
            "FAKETIME_CACHE_DURATION": "1",
            "DONT_FAKE_MONOTONIC": "1",
        }
        self.members = Members(binaries / "tenured", self.disk, env=environment)
        cleanup.callback(self.members.close)
        for number in range(3):
            self.start_member(number)
        self.members.wait()

        [self.prometheus] = free_ports(1)
        cleanup.callback(cleanup.enter_context(self.start_prometheus()).kill)

    def start_member(self, number: int) -> None:
        self.members.start(
            number,
            listen_client_urls=f"{url(self.members.ports[number])},https://127.0.0.1:{free_ports(1)[0]}",
            cert_file=self.home / "member.crt",
            key_file=self.home / "member.key",
            quota_backend_bytes=4 * MIB,
        )

    def start_prometheus(self) -> "subprocess.Popen[bytes]":
        rules = (ROOT / "grafana/rules.yml").read_text()
        (self.home / "rules.yml").write_text(re.sub(r"for: \d+[mh]", "for: 0m", rules))
        targets = [{"targets": self.members.endpoints.split(",")}]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "tenure", "static_configs": targets}],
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

    def set_clock(self, minutes: int) -> None:
        (self.home / "clock.new").write_text(f"+{minutes}m\n")
        (self.home / "clock.new").replace(self.home / "clock")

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
        return str(self.call("/v1/sessions/open", ttl=600)["session"]["id"])

    def register(self, service: str, host: str, session: str = "0", health: str = "PASSING") -> None:
        instance = {"service": service, "id": host, "machine": host, "incarnation": 1, "ttl_s": 600}
        self.call(
            "/v1/registry/register", registration=instance | {"session": session}, health=f"HEALTH_{health}"
        )

    def put(self, key: str, value: str) -> None:
        self.call("/v3/kv/put", key=encode(key), value=encode(value))

    def alerting_codes(self) -> set[str]:
        alerts = json.loads(fetch(self.prometheus, "/api/v1/alerts"))["data"]["alerts"]
        firing = [alert["labels"] for alert in alerts if alert["state"] == "firing"]
        return {OWN_ALERTS.get(labels["alertname"], labels.get("code", "")) for labels in firing} - {""}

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
        wait_for(codes, self.alerting_codes)
        self.seen |= codes
        print("found:", ", ".join(sorted(codes)) or "nothing", flush=True)


def services_and_elections(stage: Stage) -> None:
    doomed = stage.open_session()
    for service in ("billing", "cart"):
        stage.register(service, "dead", doomed)
    for host in ("f1", "f2", "f3"):
        stage.register("feed", host, doomed)
    for service in ("cart", "feed", "scarce", "shaky"):
        stage.register(service, "good")
    stage.register("shaky", "sick", health="CRITICAL")
    stage.tenure("policy service scarce --min-available 2")
    stage.call("/v1/registry/set-host-drain", host="good", service="cart")
    stage.call("/v1/elections/stand", name="primary", candidate_id="a", session_id=doomed)
    stage.call("/v3/lease/revoke", ID=doomed)
    stage.tenure("register crashed --host 127.0.0.1 --port 1 -- false", 1)

    # These end on purpose.
    stage.tenure("register finished --host 127.0.0.1 --port 1 -- true")
    stage.tenure("elect task -- true")

    stage.expect(
        "service-down billing",
        "service-down crashed",
        "service-protected feed",
        "service-below-minimum scarce",
        "service-degraded shaky",
        "host-down dead",
        "host-drain-incomplete good",
        "election-vacant primary",
    )
    assert "`tenure retire service billing`" in stage.tenure("doctor")
    stage.tenure("doctor --strict", 1)
    stage.tenure("retire service cart", 1)
    stage.tenure("retire host good", 1)

    stage.tenure("end-protection feed")
    hosts = [f"host {host}" for host in ("dead", "f1", "f2", "f3")]
    for subject in ("service billing", "service crashed", "election primary", *hosts):
        assert stage.tenure(f"retire {subject}") == f"retired {subject}\n"
        assert stage.tenure(f"retire {subject}").startswith("nothing to retire")
    stage.register("scarce", "second")
    stage.tenure("deregister shaky sick")
    stage.call("/v1/registry/set-host-drain", host="good", service="cart", undrain=True)
    stage.expect()
    stage.tenure("doctor --strict")


def passing_time(stage: Stage) -> None:
    sessions = [stage.open_session(), stage.open_session()]
    for session in sessions:
        stage.call(
            "/v1/locks/acquire",
            locks=[{"name": "schema"}],
            session_id=session,
            owner_id="a",
            wait_ms=1,
            keep_place=True,
        )
    stage.tenure("lock failing --slot 1700000000 -- false", 1)
    stage.tenure("lock forgotten --once-per 1s -- true")
    # This daily job was due 45 minutes before the clock's last step.
    trigger_s = int(time.time()) - 86_400 + 60 * 60
    run = {"slot": trigger_s, "period_s": 86_400, "started_unix_ms": trigger_s * 1000, "state": "succeeded"}
    stage.put("once/nightly", json.dumps(run))

    for step in (1, 2, 3):
        stage.put(f"data/{step}", "x" * (MIB + MIB // 4))
        stage.leave_free(2048 - 400 * step)
        stage.advance_to(35 * step)
    jobs = ("job-failed failing", "job-overdue forgotten", "job-late nightly")
    stage.expect("lock-long-wait schema", "quota-filling", "disk-filling", "low-space", *jobs)

    stage.call("/v3/lease/revoke", ID=sessions[0])
    stage.tenure("lock failing --slot 1700000000 --retry -- true")
    stage.tenure("retire job forgotten")
    stage.tenure("retire job nightly")
    stage.leave_free(2048)
    with contextlib.suppress(OSError):
        stage.put("data/4", "x" * MIB)
    stage.expect("no-space")

    stage.tenure("del data/ --prefix")
    stage.tenure("compact " + stage.call("/v3/maintenance/status")["header"]["revision"])
    stage.expect()


def failing_members(stage: Stage) -> None:
    member = stage.call("/v3/maintenance/status")["header"]["member_id"]
    stage.call("/v3/maintenance/alarm", action="ACTIVATE", alarm="CORRUPT", memberID=member)
    stage.issue_certificate(days=2)
    with (stage.disk / "backup").open("wb") as backup:
        os.posix_fallocate(backup.fileno(), 0, 100 * MIB)
    stage.leave_free(20)
    stage.expect("corrupt", "certificate-expiry", "low-disk-space")

    stage.leave_free(2048)
    stage.issue_certificate(days=365)
    stage.tenure("alarm disarm")
    for number in (1, 2):
        stage.members.kill(number)
    stage.expect("member-unreachable", "member-unhealthy")
    assert stage.call("/v1/problems/list")["incomplete"]

    for number in (1, 2):
        stage.start_member(number)
    stage.expect()
    wait_for(None, lambda: stage.call("/v1/problems/list").get("incomplete"))


def main() -> None:
    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        stage = Stage(Path(sys.argv[1]).resolve(), home, cleanup)
        services_and_elections(stage)
        passing_time(stage)
        failing_members(stage)

        codes = set(re.findall(r'tenure_problems\{code="(.*?)"', fetch(stage.members.ports[0], "/metrics")))
        assert codes == stage.seen, f"not staged: {codes - stage.seen}"
        manual = (ROOT / "docs/monitoring.md").read_text()
        assert all(f"`{code}`" in manual for code in codes), "docs/monitoring.md lacks a code"


main()
