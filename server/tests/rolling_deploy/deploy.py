"""Tests that a rolling deploy loses no request: `deploy.py DIRECTORY_OF_THE_BINARIES`.

Three members serve 40 instances to HAProxy over DNS, and to nginx through `tenure render`. The
instances are restarted in batches, and the Raft leader is killed as one batch is told to stop. The
proxies' configurations and the flags of `tenure register` come from the documentation.
"""

import contextlib
import http.client
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "clients/conformance"))
from launcher import Members, free_ports

HERE = Path(__file__).resolve().parent
DOCS = HERE.parents[2] / "docs/guides"
MEMBERS = 3
INSTANCES = 40
BATCH = 10
REQUEST_INTERVAL_S = 0.025
TIMEOUT_S = 120
EXIT_NOT_RUN = 77


def documented(page: str, pattern: str) -> str:
    """Return the first group of a pattern on a page of the documentation."""
    match = re.search(pattern, (DOCS / page).read_text(), re.DOTALL)
    if match is None:
        raise RuntimeError(f"docs/{page} has nothing like {pattern!r}")
    return match[1]


def replace(text: str, old: str, new: str) -> str:
    """Adapt an example, and fail if it no longer has the expected text."""
    if old not in text:
        raise RuntimeError(f"{old!r} is missing in the example:\n{text}")
    return text.replace(old, new)


def wait_until(description: str, condition: Callable[[], object]) -> None:
    """Poll a condition until it holds."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out waiting until {description}")
        time.sleep(0.05)


def request(port: int, path: str) -> tuple[int, str]:
    """Send a request on a new connection. Return the status and body, or 0 and the error."""
    try:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, repr(error)


class Load(threading.Thread):
    """Sends requests to a proxy, one at a time and without retries."""

    def __init__(self, name: str, port: int) -> None:
        super().__init__(name=name, daemon=True)
        self.port = port
        self.sent = 0
        self.lost: list[str] = []
        self.responders: set[str] = set()
        self.stopped = threading.Event()

    def run(self) -> None:
        """Record who responds, and every failure."""
        while not self.stopped.wait(REQUEST_INTERVAL_S):
            status, body = request(self.port, "/")
            self.sent += 1
            if status == http.HTTPStatus.OK:
                self.responders.add(body)
            else:
                self.lost.append(f"{time.strftime('%T')} {status} {body[:80]!r}")


class Site:
    """The members, proxies and instances, with their logs in one directory."""

    def __init__(self, binaries: Path, home: Path) -> None:
        self.binaries = binaries
        self.home = home
        self.processes: list[subprocess.Popen[bytes]] = []
        self.members = Members(binaries / "tenured", home, MEMBERS)
        self.dns_ports = free_ports(MEMBERS)
        self.instance_ports = free_ports(INSTANCES)

    def start(self, log: str, command: list[str]) -> subprocess.Popen[bytes]:
        """Start a process that is stopped with the site."""
        with (self.home / f"{log}.log").open("ab") as output:
            process = subprocess.Popen(
                command, cwd=self.home, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        self.processes.append(process)
        return process

    def tenure(self, log: str, arguments: list[str]) -> subprocess.Popen[bytes]:
        """Start `tenure` with the addresses of all members."""
        endpoints = self.members.endpoints
        return self.start(log, [str(self.binaries / "tenure"), "--endpoints", endpoints, *arguments])

    def start_members(self) -> None:
        """Start the cluster, and wait until it serves."""
        for number, port in enumerate(self.dns_ports):
            self.members.start(number, f"--listen-dns=127.0.0.1:{port}")
        self.members.wait()

    def start_instance(self, number: int, version: str) -> subprocess.Popen[bytes]:
        """Run a backend under `tenure register`, and wait until it listens."""
        port = self.instance_ports[number]
        flags = documented("service-discovery.md", r"\$ tenure (register web [^\n]*) -- \./server\n")
        flags = replace(
            flags, "--port 8080", f"--host 127.0.0.1 --port {port} --every 1s --version {version}"
        )
        backend = [sys.executable, "-S", str(HERE / "backend.py"), str(port), f"{version}-{number}"]
        command = [*shlex.split(flags), "--takeover", "--", *backend]
        process = self.tenure("instances", command)

        def listens() -> bool:
            nonlocal process
            # Like a service manager, start it again if the cluster was unavailable.
            if process.poll() == EXIT_NOT_RUN:
                process = self.tenure("instances", command)
            return request(port, "/")[0] == http.HTTPStatus.OK

        wait_until(f"instance {number} listens", listens)
        return process

    def start_haproxy(self) -> Load:
        """Start HAProxy, and return a client for it."""
        [port] = free_ports(1)
        config = documented("dns.md", r"```haproxy\n(.*?)```")
        config = replace(config, "bind :8080", f"bind 127.0.0.1:{port}")
        for number, dns_port in enumerate(self.dns_ports, start=1):
            config = replace(config, f"10.0.0.{number}:8600", f"127.0.0.1:{dns_port}")

        (self.home / "haproxy.cfg").write_text(config)
        self.start("haproxy", ["haproxy", "-db", "-n", "100", "-f", "haproxy.cfg"])
        return Load("HAProxy", port)

    def start_nginx(self) -> Load:
        """Start nginx and `tenure render`, and return a client for nginx."""
        [port] = free_ports(1)
        paths = "".join(
            f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        (self.home / "nginx.conf").write_text(
            f"daemon off; pid nginx.pid; events {{}} http {{ access_log off; {paths} include upstream.conf;"
            f" server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://web; }} }} }}"
        )
        (self.home / "upstream.tpl").write_text(
            documented("service-discovery.md", r"```\n(upstream web .*?)```")
        )
        if self.tenure("render", ["render", "--once", "upstream.tpl=upstream.conf"]).wait(TIMEOUT_S) != 0:
            raise RuntimeError("tenure render failed")

        nginx = ["nginx", "-p", str(self.home), "-c", "nginx.conf", "-e", "stderr"]
        self.start("nginx", nginx)
        wait_until("nginx runs", (self.home / "nginx.pid").exists)

        render = documented("service-discovery.md", r"\$ tenure (render upstream\.tpl[^\n]*)\n")
        render = replace(replace(render, "/etc/nginx/conf.d/", ""), "-- nginx", f"-- {shlex.join(nginx)}")
        self.tenure("render", shlex.split(render))
        return Load("nginx", port)

    def stop(self) -> None:
        """Stop all processes. Killing `tenure` also ends its command; nginx must stop its workers."""
        for process in reversed(self.processes):
            if isinstance(process.args, list) and process.args[0] == "nginx":
                process.terminate()
            else:
                process.kill()
            process.wait()
        self.members.close()


def wait_for_traffic(loads: list[Load], version: str, numbers: range) -> None:
    """Wait until every proxy has sent a request to each of these instances."""
    names = {f"{version}-{number}" for number in numbers}
    wait_until(
        f"{version} {numbers} receives traffic", lambda: all(names <= load.responders for load in loads)
    )


def deploy(site: Site) -> list[Load]:
    """Replace all instances under load, and return the clients."""
    site.start_members()
    instances = [site.start_instance(number, "v1") for number in range(INSTANCES)]
    loads = [site.start_haproxy(), site.start_nginx()]
    wait_until("the proxies serve", lambda: all(request(load.port, "/")[1][:2] == "v1" for load in loads))
    for load in loads:
        load.start()
    wait_for_traffic(loads, "v1", range(INSTANCES))

    for first in range(0, INSTANCES, BATCH):
        batch = range(first, first + BATCH)
        if first == BATCH:
            site.members.kill(site.members.find_leader())

        for number in batch:
            instances[number].terminate()
        for number in batch:
            instances[number].wait(TIMEOUT_S)
            instances[number] = site.start_instance(number, "v2")
        wait_for_traffic(loads, "v2", batch)

    for load in loads:
        load.stopped.set()
        load.join()
    return loads


def main() -> None:
    """Run the deploy, and print the end of the logs if it fails."""
    with tempfile.TemporaryDirectory() as home:
        site = Site(Path(sys.argv[1]).resolve(), Path(home))
        try:
            loads = deploy(site)
            for load in loads:
                print(
                    f"{load.name}: lost {len(load.lost)} of {load.sent} requests", *load.lost[:10], sep="\n  "
                )
            if any(load.lost for load in loads):
                raise RuntimeError("requests were lost")
        except Exception:
            for log in sorted(site.home.glob("*.log")):
                print(f"== {log.name}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            site.stop()


if __name__ == "__main__":
    main()
