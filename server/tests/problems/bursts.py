"""Gives every alert of a rule file its cause in promtool. A cause that lasts must raise the alert.
However long it has lasted, no alert may start after its end, and all must end.

    bursts.py RULES          one short burst
    bursts.py RULES --all    bursts of many lengths, and intermittent causes
"""

import json
import re
import subprocess
import sys
import tempfile
from itertools import accumulate
from pathlib import Path

#: For each series, its value without and with the fault. That of a counter is its rate per second.
Cause = dict[str, tuple[float | str, float | str]]

#: Each ends just before one of the delays of the alerts.
BURSTS_S = (45, 105, 165, 270, 570, 870)
#: Members list these for 15 minutes after the failures.
REMEMBERED = ("election-unstable", "service-unstable", "member-unstable", "legacy-login")
GROWING = re.compile(r"_total\b|_bucket|live_bytes|timestamp")
HEALTHY: Cause = {"up": (1, 1), "etcd_server_has_leader": (1, 1), "etcd_server_is_leader": (1, 1)}
PUT = 'grpc_service="etcdserverpb.KV",grpc_method="Put",grpc_type="unary",'


def slow(histogram: str, labels: str = "") -> Cause:
    rates = {"0.01": (10, 0), "10": (10, 10), "+Inf": (10, 10)}
    return {f'{histogram}_seconds_bucket {labels}le="{bound}"': rate for bound, rate in rates.items()}


def problem(code: str, severity: str = "warning") -> Cause:
    return {f'tenure_problem code="{code}",severity="{severity}",name="x"': ("stale", 1)}


FAILING: Cause = {
    f'grpc_server_handled_total {PUT}grpc_code="OK"': (10, 0),
    f'grpc_server_handled_total {PUT}grpc_code="Unavailable"': (0, 10),
}
#: Causes that consist of events, and so must also alert if they occur only once a minute.
EVENTS: list[tuple[str, Cause]] = [
    ("HighNumberOfLeaderChanges", {"etcd_server_leader_changes_seen_total": (0, 0.2)}),
    (
        "HighNumberOfLeaderChanges",
        {"tenure_leader_failovers_total": (0, 0.2), "tenure_leader_handovers_total": (0, 0)},
    ),
    ("HighNumberOfFailedGRPCRequests", FAILING),
    ("HighNumberOfFailedProposals", {"etcd_server_proposals_failed_total": (0, 1)}),
    ("GRPCRequestsSlow", slow("grpc_server_handling", PUT)),
    ("MemberCommunicationSlow", slow("etcd_network_peer_round_trip_time")),
    ("HighFsyncDurations", slow("etcd_disk_wal_fsync_duration")),
    ("HighCommitDurations", slow("etcd_disk_backend_commit_duration")),
    ("LeasesEndLate", slow("tenure_lease_expiry_lateness")),
    ("ManyInstancesLost", {"tenure_registry_lost_total": (0, 1)}),
    ("ConnectionsRefused", {"tenure_client_connections_refused_total": (0, 1)}),
    (
        "ExcessiveDatabaseGrowth",
        {
            "tenure_store_live_bytes": (1, 1e6),
            "tenure_compact_when_full": (1, 1),
            "etcd_server_quota_backend_bytes": (1.5e9, 1.5e9),
        },
    ),
]
STATES: list[tuple[str, Cause]] = [
    ("MembersDown", {'up instance="b"': (1, 1), 'up instance="c"': (1, 0)}),
    ("InsufficientMembers", {"up": (1, 0)}),
    ("ClusterVanished", {"up": (1, "stale")}),
    ("NoLeader", {"etcd_server_has_leader": (1, 0)} | FAILING),
    ("MultipleLeaders", {'etcd_server_is_leader instance="b"': (0, 1)}),
    (
        "MultipleClusterIDs",
        {'tenure_build_info cluster_id="1"': (1, 1), 'tenure_build_info cluster_id="2"': ("stale", 1)},
    ),
    ("ForeignCluster", {"tenure_foreign_cluster_calling": (0, 1)}),
    ("LeaderUnreachable", {"tenure_leader_unreachable": (0, 1)}),
    (
        "HistoryOutweighsData",
        {"etcd_mvcc_db_total_size_in_use_in_bytes": (1, 1), "etcd_mvcc_db_total_size_in_bytes": (1, 1e9)},
    ),
    ("WatchersBehind", {"tenure_watch_lag_revisions": (0, 20_000)}),
    ("LockQueueLong", {"tenure_lock_queue_length_max": (0, 2_000)}),
    ("JobOverdue", {"tenure_jobs_overdue": (0, 1)}),
    ("JobFailed", {"tenure_jobs_failed": (0, 1)}),
    ("FileDescriptorsRunOut", {"process_open_fds": (10, 90), "process_max_fds": (100, 100)}),
    *(("Problem", problem(code)) for code in ("clock-skew", "slow-disk", *REMEMBERED)),
    ("MembersDown", problem("member-unreachable", "error")),
    ("ApplyBehind", problem("member-lagging")),
    ("ElectionsWithoutLeader", problem("election-vacant", "error")),
    ("ElectionsDegraded", problem("election-degraded")),
    ("WorkStopped", problem("service-stopped")),
    ("ApiConflict", problem("lock-api-conflict", "error")),
    ("ServicesProtected", problem("service-protected", "error")),
    ("DiskStalled", problem("slow-disk", "error")),
    ("DatabaseQuotaLowSpace", problem("low-space")),
    ("DiskLowSpace", problem("low-disk-space")),
    ("DiskNotReclaimed", problem("unreclaimed-space")),
    ("CertificateExpiresSoon", problem("certificate-expiry")),
]
#: Causes that must last for hours.
PATIENT: list[tuple[str, Cause]] = [
    ("BackupOverdue", {"tenure_last_backup_timestamp_seconds": (1, 0)}),
    ("ProblemsIncomplete", {"tenure_problems_incomplete": (0, 1)}),
    ("ChangeUnfinished", problem("mixed-versions")),
]
CAUSES = EVENTS + STATES + PATIENT
FIRING = 'ALERTS{alertstate="firing"}'


def input_series(job: str, cause: Cause, times_s: range, faulty_s: range) -> list[dict[str, str]]:
    """Return a cluster's samples at `times_s`, of which those in `faulty_s` show the fault."""
    series = []
    for selector, levels in (HEALTHY | cause).items():
        name, _, labels = selector.partition(" ")
        memory_s = 900 if any(code in labels for code in REMEMBERED) else 0
        shown_s = range(faulty_s.start, faulty_s.stop + memory_s, faulty_s.step)
        values = [levels[time_s in shown_s] for time_s in times_s]
        if GROWING.search(name):
            values = list(accumulate(float(rate) * times_s.step for rate in values))

        instance = "" if "instance=" in labels else 'instance="a",'
        series.append(
            {"series": f'{name}{{job="{job}",{instance}{labels}}}', "values": " ".join(map(str, values))}
        )
    return series


def expect_nothing(rules: Path, times_s: range, series: list[dict[str, str]], queries: list[str]) -> None:
    """Fail with promtool's report unless all queries have an empty result at the last time."""
    interval = f"{times_s.step}s"
    checks = [{"expr": query, "eval_time": f"{times_s[-1]}s", "exp_samples": []} for query in queries]
    test = {"interval": interval, "input_series": series, "promql_expr_test": checks}

    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"rule_files": [str(rules)], "evaluation_interval": interval, "tests": [test]}, file)
        file.flush()
        subprocess.run(["promtool", "test", "rules", file.name], check=True)


def check_bursts(rules: Path, bursts_s: tuple[int, ...]) -> None:
    end_s = 300 + max(bursts_s)
    after_s = 1_020
    times_s = range(0, end_s + after_s + 1, 15)
    series = []
    for number, (_, cause) in enumerate(CAUSES):
        for burst_s in bursts_s:
            faulty_s = range(end_s - burst_s, end_s)
            series += input_series(f"tenure-{number}-{burst_s}s", cause, times_s, faulty_s)

    since_end = f"last_over_time({FIRING}[{after_s + 1}s])"
    started_late = f"{since_end} unless {FIRING} offset {after_s + 15}s"
    # That forecast looks back for four hours.
    remaining = 'ALERTS{alertname!="TenureExcessiveDatabaseGrowth"}'
    expect_nothing(rules, times_s, series, [started_late, remaining])


def check_lasting(rules: Path, causes: list[tuple[str, Cause]], times_s: range, period_s: int = 1) -> None:
    series = []
    queries = []
    for number, (alert, cause) in enumerate(causes):
        job = f"tenure-{number}"
        series += input_series(job, cause, times_s, range(60, times_s.stop, period_s))
        queries.append(f'absent(ALERTS{{alertstate="firing",alertname="Tenure{alert}",job="{job}"}})')
    expect_nothing(rules, times_s, series, queries)


def check_alternating_severity(rules: Path) -> None:
    """A disk whose syncs take seconds is stalled at some scrapes, and only slow at the others."""
    times_s = range(0, 720, 15)
    series = input_series("tenure", problem("slow-disk"), times_s, range(0, 720, 30))
    series += input_series("tenure", problem("slow-disk", "error"), times_s, range(15, 720, 30))[
        len(HEALTHY) :
    ]
    expect_nothing(rules, times_s, series, ['absent(ALERTS{alertstate="firing",code="slow-disk"})'])


def check_orderly_transfers(rules: Path) -> None:
    times_s = range(0, 600, 15)
    transfers: Cause = {
        "etcd_server_leader_changes_seen_total": (0, 0.2),
        "tenure_leader_failovers_total": (0, 0),
        "tenure_leader_handovers_total": (0, 0),
    }
    expect_nothing(rules, times_s, input_series("tenure", transfers, times_s, times_s), [FIRING])


def main() -> None:
    rules = Path(sys.argv[1]).resolve()
    untested = set(re.findall(r"alert: Tenure(\w+)", rules.read_text())) - {alert for alert, _ in CAUSES}
    assert not untested, f"add a cause for {untested}"

    if sys.argv[2:] == ["--all"]:
        check_bursts(rules, BURSTS_S)
        check_lasting(rules, EVENTS, range(0, 1_200, 15), period_s=60)
    else:
        check_bursts(rules, (105,))

    check_alternating_severity(rules)
    check_orderly_transfers(rules)

    # Prometheus scrapes once a minute by default.
    check_lasting(rules, EVENTS + STATES, range(0, 1_200, 60))
    check_lasting(rules, PATIENT, range(0, 30 * 3_600, 3_600))


main()
