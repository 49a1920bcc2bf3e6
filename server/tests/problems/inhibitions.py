"""Checks with a real Alertmanager that each cause hides its effect, but not that of another cause."""

import contextlib
import json
import tempfile
import urllib.request
from pathlib import Path

from pager import Pager
from stage import ROOT, url, wait_for

#: A cause, its effect, and a similar alert that must get through.
CASES = [
    ("InsufficientMembers", "MembersDown", "MembersDown job=other"),
    ("NoLeader", "MembersDown code=member-unreachable", "MembersDown"),
    ("LeaderUnreachable", "Problem code=member-unhealthy", "Problem code=corrupt"),
    ("DiskStalled name=a", "Problem code=member-unhealthy name=a", "Problem code=member-unhealthy name=b"),
    ("HighNumberOfLeaderChanges", "Problem code=member-unstable", "Problem code=service-unstable"),
    (
        "Problem code=election-unstable name=a",
        "ElectionsWithoutLeader name=a",
        "ElectionsWithoutLeader name=b",
    ),
    ("ConnectionsRefused instance=a", "FileDescriptorsRunOut instance=a", "FileDescriptorsRunOut instance=b"),
    (
        "HighFsyncDurations severity=critical",
        "HighFsyncDurations severity=warning",
        "HighCommitDurations severity=warning",
    ),
]


def alert(job: int, text: str) -> dict[str, dict[str, str]]:
    name, *pairs = text.split()
    assert f"alert: Tenure{name}\n" in (ROOT / "grafana/rules.yml").read_text(), name
    labels = {"alertname": f"Tenure{name}", "job": str(job)} | dict(pair.split("=") for pair in pairs)
    return {"labels": labels, "annotations": {"summary": text}}


def main() -> None:
    assert (ROOT / "grafana/alertmanager.yml").read_text().count("source_matchers") == len(CASES)
    alerts = json.dumps([alert(job, text) for job, case in enumerate(CASES) for text in case]).encode()

    with contextlib.ExitStack() as cleanup:
        pager = Pager(Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(url(pager.port) + "/api/v2/alerts", alerts, headers)
        urllib.request.urlopen(request, timeout=10).close()

        expected = sorted(text for cause, _, other in CASES for text in (cause, other))
        wait_for(expected, lambda: sorted(one["annotations"]["summary"] for one in pager.uninhibited()))


main()
