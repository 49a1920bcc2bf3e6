#!/usr/bin/env python3
"""Compares the defaults and limits that the manual repeats with the binaries, the chart and the source.

    .ci/steps/defaults.py BINARIES

COPIES names each value's source, and the sentences that repeat it, with `{}` in place of the figure.
"""

import math
import re
import subprocess
import sys
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

NUMBERS = {"a": 1, "one": 1, "two": 2, "three": 3, "ten": 10}
SECONDS = {"s": 1, "sec": 1, "min": 60, "minute": 60, "h": 3_600, "hour": 3_600, "day": 86_400}
BYTES = {"byte": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}
UNITS = SECONDS | BYTES
FIGURE = rf"\b(\d+(?:[.,]\d+)*|(?i:{'|'.join(NUMBERS)}))(?: ?({'|'.join(UNITS)})s?)?\b"

COMMANDS = "docs/guides/running-commands.md"
CONCEPTS = "docs/concepts.md"
DISCOVERY = "docs/guides/service-discovery.md"
DNS = "docs/guides/dns.md"
FORWARDING = "docs/guides/forwarding.md"
GUARANTEES = "docs/reference/guarantees.md"
JOBS = "docs/guides/scheduled-jobs.md"
LIMITS = "docs/reference/limits.md"
MAINTAINING = "docs/operations/maintaining.md"
MONITORING = "docs/operations/monitoring.md"
POLICY = "recipes/src/registry/policy.rs"
PRIMARY = "docs/guides/elect-a-primary.md"
RANK = "clients/rust/src/recipes/rank.rs"
RECOVERY = "docs/operations/recovery.md"
VALUES = "examples/deploy/chart/values.yaml"


class NotFound(Exception):
    """A sentence, flag or constant that this script names, and that does not exist."""


@dataclass(frozen=True)
class Text:
    """A figure in a sentence of a file."""

    file: str
    sentence: str


@dataclass(frozen=True)
class Flag:
    """A figure in the help of a flag, such as `tenure lock --ttl`."""

    command: str
    sentence: str = "[default: {}"


@dataclass(frozen=True)
class Constant:
    """A Rust constant that is a product of integers, a shift or a duration. `less` is subtracted."""

    file: str
    name: str
    less: int = 0


type Source = Text | Flag | Constant

# The constants in recipes/src/ behind the rows of the page of limits.
RECIPE_LIMITS = {
    "guards of a write": ("guard.rs", "GUARDS_MAX"),
    "the name of a lock, election or service": ("check.rs", "NAME_BYTES_MAX"),
    "the ID of an owner, candidate or instance": ("check.rs", "ID_BYTES_MAX"),
    "labels": ("check.rs", "LABELS_MAX"),
    "the TTL of a session or instance": ("check.rs", "TTL_S_MAX"),
    "a reason or note": ("check.rs", "NOTE_BYTES_MAX"),
    "waiters per lock": ("lock/request.rs", "QUEUE_MAX"),
    "locks per acquisition": ("lock/request.rs", "LOCKS_MAX"),
    "capacity and permits of a semaphore": ("lock/request.rs", "PERMITS_MAX"),
    "candidates per election": ("election/validate.rs", "CANDIDATES_MAX"),
    "a leader's value": ("election/validate.rs", "VALUE_BYTES_MAX"),
    "an election's `replicas`, and so its `quorum`": ("election/validate.rs", "REPLICAS_MAX"),
    "a job's crontab expression": ("job/calendar.rs", "EXPRESSION_BYTES_MAX"),
    "a job's retries": ("job/runners.rs", "RETRIES_MAX"),
    "an instance's endpoints": ("registry/validate.rs", "ENDPOINTS_MAX"),
    "an instance's weight": ("registry/validate.rs", "WEIGHT_MAX"),
}

COPIES: dict[Source, list[Text]] = {
    # The server.
    Flag("tenured --quota-backend-bytes", "(0: {};"): [
        Text("README.md", "are {} of data"),
        Text(LIMITS, "| stored data | {}"),
        Text(MAINTAINING, "the default quota of {}"),
        Text(VALUES, "the quota ({} by default)"),
    ],
    Flag("tenured --max-request-bytes"): [
        Text("README.md", "of data, and {} and"),
        Text(LIMITS, "| a write | {}"),
        Text("docs/guides/migrating-from-etcd.md", "has values above {}"),
    ],
    Flag("tenured --max-txn-ops"): [
        Text("README.md", "{} operations per request"),
        Text(LIMITS, "operations per branch | {}"),
    ],
    Flag("tenured --max-learners"): [Text(LIMITS, "| learners | {}")],
    Flag("tenured --auth-token-ttl"): [Text("docs/operations/security.md", "expires after {} without use")],
    Flag("tenured --recovery-wait", "at least {}]"): [
        Text(RECOVERY, "in its data, and at least {}"),
        Text(RECOVERY, "under a TTL above {} in the last week"),
    ],
    Constant("server/data/src/recovery/holders.rs", "HOLDER_TTL_MAX_S"): [
        Text(RECOVERY, "v2 TTL of up to {}"),
        Text(GUARANTEES, "whose TTL is at most {}"),
    ],
    Constant("recipes/src/long_ttl.rs", "NOTES_MAX"): [Text(RECOVERY, "remembers only {} names")],
    Flag("tenure doctor --max-backup-age"): [Text(MONITORING, "no backup was stored for {}")],
    Flag("tenure doctor --min-validity"): [Text(MONITORING, "caller expires within {}")],
    # Locks, elections and jobs.
    Flag("tenure lock --ttl"): [
        Text(CONCEPTS, "Start with the default of {}"),
        Text("docs/getting-started.md", "(TTL) of {}"),
    ],
    Flag("tenure elect --ttl"): [Text("README.md", "expires after 10 to {}")],
    Flag("tenure elect --check-failures"): [Text(COMMANDS, "{} failed checks in a row")],
    Constant("clients/cli/src/commands/elections/elect.rs", "UNHEALTHY_GRACE"): [
        Text(COMMANDS, "check keeps failing | {}")
    ],
    Constant("clients/cli/src/child.rs", "REVOKED_GRACE"): [Text(COMMANDS, "revoked the grant | {}")],
    Constant("clients/cli/src/child/supervisor.rs", "TIMED_OUT_STOP"): [Text(COMMANDS, "has passed | {}")],
    Constant("clients/cli/src/commands/registry/register.rs", "REPLACED_GRACE"): [
        Text(COMMANDS, "or taken over | {}")
    ],
    Constant(RANK, "FINAL_READING_MAX"): [Text(PRIMARY, "each call of `final_rank` {}")],
    Constant(RANK, "FINAL_READING_MAX", less=5): [
        Text(PRIMARY, "`--rank-command` gets {}"),
        Text("docs/reference/cli.md", "and has {} to stop following"),
    ],
    Constant("clients/cli/src/forwarder.rs", "LINGER"): [Text(FORWARDING, "forwards for {} more")],
    Constant("clients/cli/src/forwarder.rs", "CONNECTIONS_MAX"): [Text(FORWARDING, "up to {} connections")],
    Constant("clients/cli/src/forwarder/connect.rs", "WAIT_MAX"): [Text(FORWARDING, "waits for up to {}")],
    Constant("recipes/src/job/agenda.rs", "SERVED_GRACE_S"): [Text(JOBS, "| {} after a slot")],
    Constant("recipes/src/job/due.rs", "GRACE_S"): [Text(JOBS, "{} with an outside scheduler")],
    # The registry and DNS.
    Flag("tenure register --ttl", "policy, or {}"): [Text(DISCOVERY, "choose-a-ttl) of {}")],
    Flag("tenure register --every"): [Text(DISCOVERY, "`/healthz` every {}")],
    Flag("tenure register --check-failures"): [Text(DISCOVERY, "{} failures in a row")],
    Flag("tenure register --shutdown-delay", "says: {}"): [Text(DISCOVERY, "templates or watches | {}")],
    Constant("proto/src/registry.rs", "DEFAULT_SHUTDOWN_DELAY_S"): [Text(DISCOVERY, "cannot tell | {}")],
    Constant(POLICY, "DEFAULT_PROTECT_MIN"): [Text(DISCOVERY, "at least {} instances")],
    Constant(POLICY, "DEFAULT_MAX_LOSS_PERCENT"): [Text(DISCOVERY, "over {} % of the service")],
    Constant(POLICY, "DEFAULT_MAX_PROTECT_S"): [Text(DISCOVERY, "- after {};")],
    Constant("server/src/dns.rs", "SERVICE_TTL_S"): [
        Text(DNS, "instances of `web` | {}"),
        Text(DNS, "for another {}"),
        Text(DNS, "-Dsun.net.inetaddr.ttl={}"),
        Text("docs/choosing.md", "but cached for {}"),
    ],
    Constant("server/src/dns.rs", "LEADER_TTL_S"): [Text(DNS, "or a URL | {}")],
    Constant("server/src/dns.rs", "STALE_AFTER"): [
        Text(DNS, "After {} without a leader"),
        Text(GUARANTEES, "last state. After {}"),
    ],
    # The deployments.
    Text(VALUES, "history: {}"): [Text(MAINTAINING, "The chart keeps `{}`")],
    Text("server/packages/tenured.yml", "auto-compaction-retention: {}"): [
        Text("server/src/config/container.rs", '"auto-compaction-retention", "{}"'),
        Text("clients/cli/src/commands/security/secure.rs", "auto-compaction-retention: {}"),
        Text(MAINTAINING, "`tenure secure` keep {}"),
        Text(RECOVERY, "the packages keep {}"),
    ],
    Text("examples/deploy/tenure-backup.service", "Environment=KEEP={}"): [Text(RECOVERY, "and keeps {} in")],
    **{
        Constant(f"recipes/src/{file}", name): [Text(LIMITS, f"| {subject} | {{}}")]
        for subject, (file, name) in RECIPE_LIMITS.items()
    },
}


def find(text: str, sentence: str, place: str) -> float:
    """Returns the figure at the `{}` of a sentence. Line breaks do not matter."""
    before, after = map(re.escape, sentence.split("{}"))
    match = re.search(before + FIGURE + after, " ".join(text.split()))
    if not match:
        raise NotFound(f"{place} lacks {sentence!r}")

    number = NUMBERS.get(match[1].lower()) or float(match[1].replace(",", ""))
    return number * UNITS.get(match[2], 1)


def read_constant(constant: Constant) -> int:
    match = re.search(rf"const {constant.name}: \w+ = (.+);", (ROOT / constant.file).read_text())
    if not match:
        raise NotFound(f"{constant.file} lacks the constant {constant.name}")

    factors, _, shift = match[1].partition(" << ")
    product = math.prod(int(factor) for factor in re.findall(r"\b\d[\d_]*", factors))
    unit = re.match(r"Duration::from_(\w+)s\(", factors)
    return (product << int(shift or 0)) * (UNITS[unit[1]] if unit else 1) - constant.less


@cache
def read_help(binaries: Path, program: str, *subcommands: str) -> str:
    return subprocess.check_output([binaries / program, *subcommands, "--help"], text=True)


def read(binaries: Path, source: Source) -> float:
    if isinstance(source, Constant):
        return read_constant(source)
    if isinstance(source, Text):
        return find((ROOT / source.file).read_text(), source.sentence, source.file)

    *command, flag = source.command.split()
    definition = re.search(rf"(?ms)^ +{flag} <.*?(?=^ {{2,6}}-|\Z)", read_help(binaries, *command))
    return find(definition[0] if definition else "", source.sentence, f"the help of `{source.command}`")


def compare(binaries: Path, source: Source, copy: Text) -> str | None:
    """Returns what is wrong with a copy, if anything is."""
    try:
        stated, actual = read(binaries, copy), read(binaries, source)
    except NotFound as missing:
        return f"{missing}; update COPIES in .ci/steps/defaults.py"

    if stated != actual:
        return f"{copy.file} has {stated:.0f} in {copy.sentence!r}, but {source} has {actual:.0f}"
    return None


def main() -> int:
    if len(sys.argv) != 2:
        sys.exit("usage: defaults.py BINARIES")

    binaries = Path(sys.argv[1]).resolve()
    results = [compare(binaries, source, copy) for source, copies in COPIES.items() for copy in copies]
    for error in filter(None, results):
        sys.stdout.write(f"FAILED: {error}\n")
    sys.stdout.write(f"defaults and limits: {results.count(None)} of {len(results)} copies agree\n")
    return 1 if any(results) else 0


if __name__ == "__main__":
    sys.exit(main())
