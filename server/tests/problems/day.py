"""Stages a day of ordinary work and of faults. Every fault must show in the API, `tenure doctor`, the
console and a real Prometheus' alerts until its remedy, and nothing else may.

    day.py BIN EARLIER_BIN
"""

import contextlib
import json
import os
import re
import signal
import sys
import tempfile
import time
from pathlib import Path

from stage import MIB, ROOT, Stage, fetch, post, wait_for

#: The codes that the tests of `tenure doctor` and of the rules stage instead.
STAGED_ELSEWHERE = {
    "auth-disabled",
    "dns-empty",
    "election-api-conflict",
    "election-degraded",
    "election-dns-collision",
    "election-stopped",
    "even-voters",
    "foreign-cluster",
    "job-missed",
    "job-schedules-differ",
    "job-skipped",
    "job-unknown",
    "job-unwatched",
    "legacy-login",
    "lock-api-conflict",
    "low-memory",
    "member-lagging",
    "member-unstarted",
    "misdirected-clients",
    "mixed-versions",
    "old-backup",
    "outdated-sync-key",
    "password-ignored",
    "retention-cut",
    "revision-ahead",
    "service-dns-collision",
    "service-stopped",
    "shared-node",
    "slow-disk",
    "small-member",
    "stale-initial-cluster",
    "stale-peer-urls",
    "task-failing",
    "unreclaimed-space",
    "watches-exhausted",
}
#: The feature level of the earlier release, which cannot return once the cluster has passed it.
EARLIER_LEVEL = 10
HOSTS = [f"host-{number}" for number in range(5)]
SERVICES = [f"app-{number}" for number in range(20)]


def hosts_of(service: str) -> list[str]:
    first = SERVICES.index(service)
    return [HOSTS[(first + offset) % len(HOSTS)] for offset in range(3)]


def harmless_events(stage: Stage) -> dict[str, str]:
    """Build a fleet without policies and change it on purpose. Return the session of each host."""
    sessions = {host: stage.open_session() for host in HOSTS}
    for service in SERVICES:
        for host in hosts_of(service):
            stage.register(service, host, sessions[host])

    # A deployment whose instances start slowly, and one that stops the only instance first.
    for host in hosts_of("app-0"):
        stage.stop("app-0", host)
        stage.register("app-0", host, sessions[host], "STARTING")
        stage.register("app-0", host, sessions[host])
    stage.register("single", "host-0")
    stage.stop("single", "host-0")
    stage.register("single", "host-0")
    stage.expect()
    stage.tenure("deregister single host-0")

    # Scaling, and a drained reboot.
    for number in range(9):
        stage.register("worker", f"spot-{number}")
    for number in range(3, 9):
        stage.stop("worker", f"spot-{number}")
    rebooted = [service for service in SERVICES if "host-4" in hosts_of(service)]
    for service in rebooted:
        stage.call("/v1/registry/set-instance", service=service, id="host-4", drain={})
    stage.expire(sessions["host-4"])
    stage.expect()
    sessions["host-4"] = stage.open_session()
    for service in rebooted:
        stage.register(service, "host-4", sessions["host-4"])

    # A lock with a standby, a finished election, a job, and requests that are refused.
    for host in ("active", "standby"):
        sessions[host] = stage.open_session()
        request = {"session_id": sessions[host], "owner_id": "a", "wait_ms": 1, "keep_place": True}
        stage.call("/v1/locks/acquire", locks=[{"name": "singleton"}], **request)
    stage.tenure("elect migration -- true")
    stage.tenure("lock report --slot 1700000000 --overdue-after never -- true")
    stage.tenure("user add app:secret")
    for prefix in ("a/", "b/"):
        stage.tenure(f"grant app lock {prefix}")

    stage.expect()
    assert stage.alerts_so_far() == set(), stage.alerts_so_far()
    return sessions


def failing_instances(stage: Stage, sessions: dict[str, str]) -> None:
    def crash(service: str, *hosts: str) -> None:
        for host in hosts:
            session = stage.open_session()
            stage.register(service, host, session)
            stage.expire(session)

    # A host loses power and returns.
    stage.expire(sessions["host-1"])
    stage.expect("host-down host-1")
    affected = {service for service in SERVICES if "host-1" in hosts_of(service)}
    assert set(stage.console()["services"]) == affected
    for service in affected:
        stage.register(service, "host-1")
    stage.expect()

    # Two of three instances crash. Restarting the survivor settles nothing, but replacements do.
    for name in ("a", "b", "c"):
        stage.register("trio", name)
    for name in ("a", "b"):
        stage.register("trio", name, health="CRITICAL")
        stage.stop("trio", name)
    stage.stop("trio", "c")
    stage.register("trio", "c")
    stage.expect("service-degraded trio")
    for name in ("d", "e"):
        stage.register("trio", name)

    # A machine is terminated and replaced, too long after the scaling to pass for a restart.
    stage.advance_to(1)
    crash("worker", "spot-0")
    stage.expect("service-degraded worker")
    stage.register("worker", "spot-9")
    stage.expect()

    # A crash loop stays a problem while the instance is up.
    for _ in range(3):
        stage.register("looping", "a")
        stage.register("looping", "a", health="CRITICAL")
        stage.stop("looping", "a")
    stage.register("looping", "a")
    stage.expect("service-unstable looping")
    stage.stop("looping", "a")
    stage.expect()
    stage.tenure("retire service looping")


def services_and_elections(stage: Stage) -> None:
    doomed = stage.open_session()
    for service in ("billing", "cart"):
        stage.register(service, "dead", doomed)
    for host in ("f1", "f2", "f3"):
        stage.register("feed", host, doomed)
        stage.register("halved", host, doomed)
    stage.tenure("policy service feed --max-loss-percent 40")
    for service in ("cart", "feed", "halved", "scarce", "shaky"):
        stage.register(service, "good")
    stage.register("shaky", "sick", health="CRITICAL")
    stage.tenure("policy service scarce --min-available 2")
    stage.call("/v1/registry/set-host-drain", host="good", service="cart")
    stage.call("/v1/elections/stand", name="primary", candidate_id="a", session_id=doomed)
    stage.expire(doomed)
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
        *(f"host-down {host}" for host in ("dead", "f1", "f2", "f3")),
        "host-drain-incomplete good",
        "election-vacant primary",
    )
    assert "`tenure retire service NAME`" in stage.tenure("doctor")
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


def failing_leaders(stage: Stage) -> None:
    """A crash loop stays a problem while a candidate leads."""
    for _ in range(3):
        stage.tenure("elect looping -- false", 1)
    session = stage.open_session()
    stage.call("/v1/elections/stand", name="looping", candidate_id="a", session_id=session)
    stage.expect("election-unstable looping")

    stage.call("/v1/sessions/close", session=session)
    stage.expect()
    stage.tenure("retire election looping")


def wrong_clock(stage: Stage) -> None:
    stage.set_clock(5, members=[1])
    stage.expect("clock-skew")
    stage.advance_to(5)
    stage.expect()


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
            has_deadline=True,
        )
    stage.tenure("lock failing --slot 1700000000 --overdue-after never -- false", 1)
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

    stage.expire(sessions[0])
    stage.tenure("lock failing --slot 1700000000 --overdue-after never --retry -- true")
    stage.tenure("retire job forgotten")
    stage.tenure("retire job nightly")
    stage.leave_free(2048)
    with contextlib.suppress(OSError):
        stage.put("data/4", "x" * MIB)
    stage.expect("no-space", "low-space")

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


def broken_link(stage: Stage) -> None:
    members = stage.members
    first = stage.call("/v3/maintenance/status")["header"]["member_id"]
    post(members.ports[members.find_leader()], "/v3/maintenance/transfer-leadership", {"targetID": first})
    wait_for(0, members.find_leader)

    # The second outage of the last member is a pause, and the third makes it unstable.
    members.relay.refuse(members.processes[1].pid)
    stage.expect("member-unreachable")
    stage.tenure("doctor", 1)
    members.relay.refuse(None)
    stage.expect()

    members.processes[2].send_signal(signal.SIGSTOP)
    stage.expect("member-unreachable")
    members.processes[2].send_signal(signal.SIGCONT)
    stage.expect()

    members.relay.refuse(members.processes[1].pid)
    stage.expect("member-unreachable", "member-unstable")
    members.relay.refuse(None)
    stage.expect("member-unstable")
    stage.advance_to(125)
    stage.expect()


def rollback_and_upgrade(stage: Stage, earlier: Path) -> None:
    def doctor_codes() -> list[str]:
        return [problem["code"] for problem in json.loads(stage.tenure("doctor -o json", None))["problems"]]

    harmless_events(stage)
    for name in ("a", "b", "c"):
        stage.register("trio", name)
    stage.register("trio", "c", health="CRITICAL")
    stage.stop("trio", "c")
    stage.restart_member(2, earlier)

    # Until the version number or the level is raised after a release, the two builds look alike.
    statuses = json.loads(stage.tenure("endpoint status -o json"))
    is_mixed = len({(status["tenureVersion"], status["featureLevelSupported"]) for status in statuses}) > 1
    stage.expect("service-degraded trio", *(["mixed-versions"] if is_mixed else []))
    assert ("mixed-versions" in stage.tenure("doctor --strict", 1)) == is_mixed

    stage.restart_member(1, earlier)
    assert "service-degraded" in stage.tenure("doctor --strict", 1)
    stage.restart_member(0, earlier)
    wait_for(["service-degraded"], doctor_codes)
    stage.tenure("doctor")
    for number in range(3):
        stage.restart_member(number, stage.binaries)
    stage.expect("service-degraded trio")

    stage.tenure("deregister trio c")
    stage.expect()


def main() -> None:
    # `tenure doctor` fails while the level is held, so the rollback has a cluster of its own.
    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        held = Stage(Path(sys.argv[1]).resolve(), home, cleanup, max_feature_level=EARLIER_LEVEL)
        rollback_and_upgrade(held, Path(sys.argv[2]))

    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        stage = Stage(Path(sys.argv[1]).resolve(), home, cleanup)
        sessions = harmless_events(stage)
        failing_instances(stage, sessions)
        services_and_elections(stage)
        failing_leaders(stage)
        wrong_clock(stage)
        passing_time(stage)
        broken_link(stage)
        stage.advance_to(145)
        failing_members(stage)

        codes = set(re.findall(r'tenure_problems\{code="(.*?)"', fetch(stage.members.ports[0], "/metrics")))
        assert codes == stage.seen | held.seen | STAGED_ELSEWHERE, f"not staged: {codes - stage.seen}"
        manual = (ROOT / "docs/operations/monitoring.md").read_text()
        assert all(f"`{code}`" in manual for code in codes), "docs/operations/monitoring.md lacks a code"


main()
