#!/usr/bin/env python3
"""Runs Kubernetes' API server on three members that also grant locks, through failures.

    kubernetes-storage.py KUBE_APISERVER TENURED

Two API servers share the members. One has no watch cache, so that the members answer all its reads.
Needs openssl. After a failure, the logs and data stay in the folder that the message names.
"""

import argparse
import contextlib
import itertools
import json
import secrets
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from http import HTTPStatus
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "clients/conformance"))
from launcher import TIMEOUT_S, Members, free_ports, post, url

CONFIG_MAPS = "/api/v1/namespaces/check/configmaps"
EVENTS = "/api/v1/namespaces/check/events"
LEASES = "/apis/coordination.k8s.io/v1/namespaces/check/leases"
LEASE = f"{LEASES}/contended"
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}

WRITERS = 4
CONTENDERS = 2
#: The acknowledged writes of each client, both before and after the failure.
WRITES_MIN = 100
PAGE_SIZE = 7
EVENT_TTL_S = 15

Object = dict[str, Any]


class CheckFailed(Exception):
    """A result that a correct store cannot cause."""


def require(condition: object, failure: str) -> None:
    if not condition:
        raise CheckFailed(failure)


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        require(time.monotonic() < deadline, f"waited {TIMEOUT_S} s until {description}")
        time.sleep(0.05)


def say(message: str) -> None:
    print(f"kubernetes-storage.py: {message}", flush=True)


def revision_of(item: Object) -> int:
    return int(item["metadata"]["resourceVersion"])


def by_name(items: list[Object]) -> dict[str, tuple[int, str]]:
    """Return the revision and value of each ConfigMap."""
    state = {item["metadata"]["name"]: (revision_of(item), item["data"]["value"]) for item in items}
    require(len(state) == len(items), "a list contains an object twice")
    return state


class ApiServer:
    """A `kube-apiserver` on loopback, and its client."""

    def __init__(self, binary: Path, members: Members, name: str) -> None:
        self.binary = binary
        self.members = members
        self.name = name
        self.home = members.home / name
        self.port = free_ports(1)[0]
        self.token = secrets.token_hex()

        self.home.mkdir()
        (self.home / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=check"]
        command += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "key.pem", "-out", "cert.pem"]
        subprocess.run(command, cwd=self.home, check=True, capture_output=True)
        self.tls = ssl.create_default_context(cafile=self.home / "cert.pem")

    @contextlib.contextmanager
    def running(self, *flags: str) -> Iterator[None]:
        """Start the server, wait until it is ready, and kill it at the end of the block."""
        command = [
            str(self.binary),
            f"--etcd-servers={','.join(map(url, self.members.ports))}",
            f"--event-ttl={EVENT_TTL_S}s",
            f"--secure-port={self.port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            # The reconciler refuses a loopback address.
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--tls-cert-file=cert.pem",
            "--tls-private-key-file=key.pem",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=check",
            "--service-account-key-file=key.pem",
            "--service-account-signing-key-file=key.pem",
            *flags,
        ]
        with (self.home / "log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.home, stdout=log, stderr=log)

        def is_ready() -> bool:
            require(process.poll() is None, f"the API server '{self.name}' exited with {process.returncode}")
            with contextlib.suppress(OSError), self.open("GET", "/readyz"):
                return True
            return False

        try:
            wait_until(f"the API server '{self.name}' is ready", is_ready)
            yield
        finally:
            process.kill()
            process.wait()

    def open(self, method: str, path: str, body: Object | None = None) -> Any:
        """Send a request and return the open response. Raise `HTTPError` for an error status."""
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"https://127.0.0.1:{self.port}{path}", data, headers, method=method)
        return urllib.request.urlopen(request, timeout=TIMEOUT_S, context=self.tls)

    def attempt(self, method: str, path: str, body: Object | None = None) -> tuple[int, Object]:
        """Send a request, and return its status and response."""
        try:
            with self.open(method, path, body) as response:
                return response.status, json.load(response)
        except urllib.error.HTTPError as error:
            return error.code, json.load(error)

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        """Send a request that must succeed."""
        status, response = self.attempt(method, path, body)
        require(status < 300, f"{method} {path} at '{self.name}' failed: {response}")
        return response

    def call_during_failure(self, method: str, path: str, body: Object | None = None) -> Object | None:
        """Send a request. Return `None` after a server error, which leaves the outcome unknown."""
        status, response = self.attempt(method, path, body)
        require(status < 300 or status >= 500, f"{method} {path} at '{self.name}' failed: {response}")
        return response if status < 300 else None


class Change(NamedTuple):
    """A change of a ConfigMap. No writer makes the same one twice."""

    kind: str
    name: str
    value: str


class Watch:
    """One watch request, which is never resumed. A thread collects its events."""

    def __init__(self, server: ApiServer, path: str) -> None:
        self.server = server
        self.events: list[Object] = []

        start = revision_of(server.call("GET", path))
        response = server.open("GET", f"{path}?watch=true&resourceVersion={start}")
        self.reader = threading.Thread(target=self._read, args=(response,), daemon=True)
        self.reader.start()

    def _read(self, response: Any) -> None:
        with contextlib.suppress(OSError), response:
            for line in response:
                self.events.append({**json.loads(line), "received": time.monotonic()})

    def wait_for(self, kind: str, name: str) -> Object:
        """Wait for an event and return it."""

        def matches() -> list[Object]:
            is_open = self.reader.is_alive()
            events = [event for event in self.events if event["type"] == kind]
            found = [event for event in events if event["object"]["metadata"]["name"] == name]
            require(found or is_open, f"the watch at '{self.server.name}' ended after {self.events[-1:]}")
            return found

        wait_until(f"the watch at '{self.server.name}' reports {kind} for {name}", matches)
        return matches()[0]

    def changes(self) -> list[tuple[int, Change]]:
        """Return the changes of ConfigMaps with their revisions, in the order of arrival."""
        pairs = [(event["type"], event["object"]) for event in self.events]
        return [
            (revision_of(item), Change(kind, item["metadata"]["name"], item["data"]["value"]))
            for kind, item in pairs
        ]

    def replay(self, last_revision: int) -> dict[str, tuple[int, str]]:
        """Return the ConfigMaps that the events yield at a revision, in the form of `by_name`."""
        state = {}
        for revision, change in self.changes():
            if revision <= last_revision:
                state[change.name] = (revision, change.value)
                if change.kind == "DELETED":
                    del state[change.name]
        return state


class Writer:
    """A client that creates ConfigMaps, updates each, and deletes every third."""

    def __init__(self, server: ApiServer, prefix: str) -> None:
        self.server = server
        self.prefix = prefix
        self.acknowledged: list[Change] = []
        self.unknown: list[Change] = []

    def run(self, stop: threading.Event) -> None:
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            name = f"{self.prefix}-{number}"
            path = f"{CONFIG_MAPS}/{name}"
            steps = [
                ("POST", CONFIG_MAPS, Change("ADDED", name, "created")),
                ("PUT", path, Change("MODIFIED", name, "updated")),
            ]
            if number % 3 == 0:
                steps.append(("DELETE", path, Change("DELETED", name, "updated")))

            metadata = {"name": name}
            for method, target, change in steps:
                body = None if method == "DELETE" else {"metadata": metadata, "data": {"value": change.value}}
                response = self.server.call_during_failure(method, target, body)
                if response is None:
                    self.unknown.append(change)
                    break
                self.acknowledged.append(change)
                metadata = response["metadata"]


class Contender:
    """A client that increments a counter in a Lease object by reading and updating it."""

    def __init__(self, server: ApiServer) -> None:
        self.server = server
        self.acknowledged: list[int] = []
        self.unknown: list[int] = []
        self.conflicts = 0

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            lease = self.server.call_during_failure("GET", LEASE)
            if lease is None:
                continue

            count = lease["spec"]["leaseTransitions"] + 1
            lease["spec"] = {"holderIdentity": self.server.name, "leaseTransitions": count}
            status, response = self.server.attempt("PUT", LEASE, lease)
            if status == HTTPStatus.OK:
                self.acknowledged.append(count)
            elif status == HTTPStatus.CONFLICT:
                self.conflicts += 1
            else:
                require(status >= 500, f"updating the Lease failed: {response}")
                self.unknown.append(count)


class Load:
    """Writers and contenders, spread over the API servers."""

    def __init__(self, servers: list[ApiServer]) -> None:
        self.writers = [Writer(servers[number % len(servers)], f"w{number}") for number in range(WRITERS)]
        self.contenders = [Contender(servers[number % len(servers)]) for number in range(CONTENDERS)]
        self.clients: list[Writer | Contender] = [*self.writers, *self.contenders]
        self.runs: list[Future[None]] = []

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()
        with ThreadPoolExecutor(len(self.clients)) as pool:
            self.runs = [pool.submit(client.run, stop) for client in self.clients]
            try:
                yield
            finally:
                stop.set()
        self._raise_failures()

    def wait_for_writes(self) -> None:
        """Wait for `WRITES_MIN` more writes of each writer, and as many of the contenders together."""

        def counts() -> list[int]:
            self._raise_failures()
            increments = sum(len(contender.acknowledged) for contender in self.contenders)
            return [increments, *(len(writer.acknowledged) for writer in self.writers)]

        before = counts()
        wait_until(
            "all clients have written",
            lambda: all(now >= then + WRITES_MIN for now, then in zip(counts(), before, strict=True)),
        )

    def _raise_failures(self) -> None:
        for run in self.runs:
            if run.done():
                run.result()


def next_page(page: Object) -> str:
    return f"{CONFIG_MAPS}?limit={PAGE_SIZE}&continue={urllib.parse.quote(page['metadata']['continue'])}"


def check_objects(server: ApiServer, writers: list[Writer]) -> None:
    """Check that each object reflects its last acknowledged change, or a later one of unknown outcome."""

    def value_after(change: Change) -> str | None:
        return None if change.kind == "DELETED" else change.value

    allowed: dict[str, set[str | None]] = {}
    for writer in writers:
        allowed.update({change.name: {value_after(change)} for change in writer.acknowledged})
        for change in writer.unknown:
            allowed.setdefault(change.name, {None}).add(value_after(change))

    stored = {name: value for name, (_, value) in by_name(server.call("GET", CONFIG_MAPS)["items"]).items()}
    for name in sorted(allowed.keys() | stored.keys()):
        value = stored.get(name)
        expected = allowed.get(name, {None})
        require(value in expected, f"'{server.name}' has {name} = {value}, expected one of {expected}")


def check_watch(watch: Watch, writers: list[Writer]) -> None:
    """Check that a watch reported each change once and in order, and no other."""
    subject = f"the watch at '{watch.server.name}'"
    changes = watch.changes()
    for (earlier, _), (later, change) in itertools.pairwise(changes):
        require(earlier < later, f"{subject} reported {change} at revision {later}, after {earlier}")

    seen = Counter(change for _, change in changes if change.name != "last")
    acknowledged = Counter(change for writer in writers for change in writer.acknowledged)
    unknown = Counter(change for writer in writers for change in writer.unknown)
    missing = acknowledged - seen
    surplus = seen - acknowledged - unknown
    require(not missing, f"{subject} missed {list(missing)}")
    require(not surplus, f"{subject} repeated or invented {list(surplus)}")

    listed = watch.server.call("GET", CONFIG_MAPS)
    require(watch.replay(revision_of(listed)) == by_name(listed["items"]), f"{subject} differs from a list")


def check_pages(watch: Watch, first_page: Object) -> None:
    """Continue a list, and check that its pages hold the state at the revision of the first."""
    revision = revision_of(first_page)
    subject = f"the list at '{watch.server.name}' of revision {revision}"
    pages = [first_page]
    while pages[-1]["metadata"].get("continue"):
        pages.append(watch.server.call("GET", next_page(pages[-1])))

    require(len(pages) > 1, f"{subject} has only one page")
    require(all(revision_of(page) == revision for page in pages), f"{subject} has pages of other revisions")
    items = [item for page in pages for item in page["items"]]
    require(by_name(items) == watch.replay(revision), f"{subject} differs from the watch")


def check_lease(server: ApiServer, contenders: list[Contender], stale_lease: Object) -> None:
    """Check that at most one update of each version succeeded, and that none was lost."""
    acknowledged = Counter(count for contender in contenders for count in contender.acknowledged)
    unknown = {count for contender in contenders for count in contender.unknown}
    repeated = [count for count, times in acknowledged.items() if times > 1]
    require(not repeated, f"two clients raised the counter of the Lease to {repeated}")
    require(any(contender.conflicts for contender in contenders), "the contenders had no conflict")

    final = server.call("GET", LEASE)["spec"]["leaseTransitions"]
    require(final >= max(acknowledged), f"the counter of the Lease fell from {max(acknowledged)} to {final}")
    unexplained = set(range(1, final + 1)) - acknowledged.keys() - unknown
    require(not unexplained, f"refused updates raised the counter of the Lease to {unexplained}")

    status, _ = server.attempt("PUT", LEASE, stale_lease)
    require(status == HTTPStatus.CONFLICT, f"an update of a stale Lease got status {status}, expected 409")


def create_event(server: ApiServer, name: str) -> float:
    """Create an Event, and return a time before the start of its TTL."""
    began = time.monotonic()
    server.call("POST", EVENTS, {"metadata": {"name": name}, "involvedObject": {"namespace": "check"}})
    return began


def check_expiry(watch: Watch, name: str, created: float) -> None:
    """Check that an Event is deleted, but not before its TTL has passed."""
    age = watch.wait_for("DELETED", name)["received"] - created
    require(age >= EVENT_TTL_S, f"the Event {name} expired after {age:.1f} s, with a TTL of {EVENT_TTL_S} s")

    status, _ = watch.server.attempt("GET", f"{EVENTS}/{name}")
    require(status == HTTPStatus.NOT_FOUND, f"reading the expired Event {name} got status {status}")
    say(f"the Event {name} expired after {age:.1f} s, with a TTL of {EVENT_TTL_S} s")


def take_lock(members: Members) -> int:
    """Take a lock and return its token. The first grant under each leader makes the revision jump."""
    port = members.ports[members.find_leader()]
    session = post(port, "/v1/sessions/open", {"ttl": 60})["session"]["id"]
    request = {"locks": [{"name": session}], "session_id": session, "owner_id": "check"}
    return int(post(port, "/v1/locks/acquire", request)["grants"][0]["token"])


def check_leader_failure(members: Members, servers: list[ApiServer]) -> tuple[int, list[Writer]]:
    """Kill the leader under load and check the results. Return its number and the writers."""
    servers[0].call("POST", "/api/v1/namespaces", {"metadata": {"name": "check"}})
    lease = {"metadata": {"name": "contended"}, "spec": {"leaseTransitions": 0}}
    stale_lease = servers[0].call("POST", LEASES, lease)
    watches = [Watch(server, CONFIG_MAPS) for server in servers]
    event_watch = Watch(servers[0], EVENTS)

    load = Load(servers)
    with load.running():
        load.wait_for_writes()
        first_pages = [server.call("GET", f"{CONFIG_MAPS}?limit={PAGE_SIZE}") for server in servers]
        created_before = create_event(servers[0], "before-failure")
        take_lock(members)

        leader = members.find_leader()
        members.kill(leader)
        say(f"killed the leader {members.names[leader]}")

        take_lock(members)
        load.wait_for_writes()
        # Each API server attaches Events to its latest lease, so a new lease needs the other one.
        created_after = create_event(servers[1], "after-failure")

    for server in servers:
        check_objects(server, load.writers)
        check_lease(server, load.contenders, stale_lease)
    acknowledged = sum(len(client.acknowledged) for client in load.clients)
    unknown = sum(len(client.unknown) for client in load.clients)
    conflicts = sum(contender.conflicts for contender in load.contenders)
    say(f"all {acknowledged} acknowledged writes took effect; {unknown} had an unknown outcome")
    say(f"the Lease lost no update in {conflicts} conflicts")

    # A watch that has reported this object has reported all earlier changes.
    servers[0].call("POST", CONFIG_MAPS, {"metadata": {"name": "last"}, "data": {"value": "last"}})
    for watch, first_page in zip(watches, first_pages, strict=True):
        watch.wait_for("ADDED", "last")
        check_watch(watch, load.writers)
        check_pages(watch, first_page)
    servers[0].call("DELETE", f"{CONFIG_MAPS}/last")
    say("both watches reported each change once and in order, and both paginated lists are consistent")

    check_expiry(event_watch, "before-failure", created_before)
    check_expiry(event_watch, "after-failure", created_after)
    return leader, load.writers


def is_compacted(port: int, revision: int) -> bool:
    try:
        post(port, "/v3/kv/range", {**ALL_KEYS, "revision": revision, "limit": 1})
    except urllib.error.HTTPError as error:
        return b"has been compacted" in error.read()
    return False


def check_compaction(members: Members, uncached: ApiServer, page: Object) -> None:
    """Wait until the running members have compacted a page's revision, which must end its list."""
    revision = revision_of(page)
    wait_until(
        f"revision {revision} is compacted",
        lambda: all(is_compacted(members.ports[number], revision) for number in members.processes),
    )

    status, _ = uncached.attempt("GET", next_page(page))
    require(status == HTTPStatus.GONE, f"continuing a compacted list got status {status}, expected 410")
    say(f"the API server compacted revision {revision}")


def check_same_data(members: Members) -> None:
    """Check that all members have the same keys, and the same hash of their history."""
    revision = post(members.ports[0], "/v3/kv/range", ALL_KEYS)["header"]["revision"]

    states = []
    for port in members.ports:
        keys = post(port, "/v3/kv/range", {**ALL_KEYS, "revision": revision})["kvs"]
        hashed = post(port, "/v3/maintenance/hashkv", {"revision": revision})
        states.append((keys, hashed["hash"], hashed["compact_revision"]))

    for name, state in zip(members.names, states, strict=True):
        require(state == states[0], f"{name} has other data than {members.names[0]} at revision {revision}")
    say(f"all members have the same {len(states[0][0])} keys and the same hash at revision {revision}")


def check_restart(members: Members, server: ApiServer) -> None:
    """Restart all members, and check that the API server writes and watches after the next jump."""
    members.close()
    for number in range(len(members.names)):
        members.start(number)
    members.wait()

    wait_until("the API server has reconnected", lambda: server.call_during_failure("GET", LEASE))
    watch = Watch(server, CONFIG_MAPS)
    token = take_lock(members)
    server.call("POST", CONFIG_MAPS, {"metadata": {"name": "restarted"}, "data": {"value": "yes"}})

    revision = revision_of(watch.wait_for("ADDED", "restarted")["object"])
    require(revision > token > 2**32, f"an object has revision {revision} after the token {token}")
    say(f"after a restart of all members, the API server continues at revision {revision}")


def run(api_server: Path, members: Members) -> None:
    for number in range(len(members.names)):
        members.start(number)
    members.wait()

    cached = ApiServer(api_server, members, "cached")
    uncached = ApiServer(api_server, members, "uncached")
    # Compaction would end the lists that span the failure, so it starts afterwards.
    with uncached.running("--watch-cache=false", "--etcd-compaction-interval=0"):
        with cached.running("--etcd-compaction-interval=0"):
            say(f"two API servers {cached.call('GET', '/version')['gitVersion']} are ready")
            killed, writers = check_leader_failure(members, [cached, uncached])

        page = uncached.call("GET", f"{CONFIG_MAPS}?limit={PAGE_SIZE}")
        with cached.running("--etcd-compaction-interval=1s"):
            check_compaction(members, uncached, page)
            check_objects(cached, writers)

        members.start(killed)
        members.wait()
        check_same_data(members)
        check_objects(uncached, writers)
        check_restart(members, uncached)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kube_apiserver", type=Path)
    parser.add_argument("tenured", type=Path)
    arguments = parser.parse_args()
    for binary in (arguments.kube_apiserver, arguments.tenured):
        if not binary.is_file():
            parser.error(f"the binary {binary} does not exist")

    home = Path(tempfile.mkdtemp(prefix="tenure-kubernetes-"))
    try:
        with contextlib.closing(Members(arguments.tenured.resolve(), home)) as members:
            run(arguments.kube_apiserver.resolve(), members)
    except (CheckFailed, OSError) as error:
        sys.exit(f"kubernetes-storage.py: {error}; the logs are in {home}")

    shutil.rmtree(home)
    say("passed")


if __name__ == "__main__":
    main()
