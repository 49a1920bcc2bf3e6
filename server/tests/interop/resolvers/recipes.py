"""Runs the configurations in docs/guides/dns.md with dnsmasq, unbound and HAProxy.

`run` starts this in its network namespace, beside a member, with a directory for temporary files.
"""

import json
import re
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PAGE = Path(__file__).resolve().parents[4] / "docs/guides/dns.md"
HOME = Path(sys.argv[1])
TIMEOUT_S = 60
RESOLVER_PORT = 5353

# The endpoints of the service `web`, and the addresses that `run` gives their hosts.
ENDPOINTS = [(f"10.1.0.{number}", 9000) for number in range(1, 41)]
ENDPOINTS += [("app.example.com", 9000), ("app.example.com", 9001), ("short", 9000)]
HOSTS = {"app.example.com": "10.2.0.1", "short": "10.2.0.2"}

# The settings that make unbound strictest. As in Debian's package there is a trust anchor for the
# root; its digest is made up, because the root is out of reach.
UNBOUND_SETTINGS = f"""
server:
  interface: 127.0.0.1@{RESOLVER_PORT}
  username: ""
  chroot: ""
  pidfile: ""
  use-syslog: no
  trust-anchor: ". DS 1 8 2 {"0" * 64}"
  qname-minimisation-strict: yes
  private-address: 10.0.0.0/8
"""


class Backend(BaseHTTPRequestHandler):
    """Responds with the address and port at which the request arrived."""

    def do_GET(self) -> None:
        host, port = self.connection.getsockname()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"{host}:{port}".encode())

    def log_message(self, *_: object) -> None:
        pass


def write_recipe(language: str, settings: str = "") -> str:
    """Write the page's code block of this language to a file, and return its path."""
    (recipe,) = re.findall(rf"^```{language}\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)
    path = HOME / f"{language}.conf"
    path.write_text(settings + recipe)
    return str(path)


@contextmanager
def running(*command: str) -> Iterator[Path]:
    """Run a program for the duration of the block, and yield the path of its log."""
    log = HOME / f"{command[0]}.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield log
        except BaseException:
            print(log.read_text(), file=sys.stderr)
            raise
        finally:
            process.kill()


def wait_for(observe: Callable[[], set[str]], expected: set[str]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while (observed := observe()) != expected:
        assert time.monotonic() < deadline, f"missing {expected - observed}, unexpected {observed - expected}"
        time.sleep(0.1)


def call_registry(method: str, request: object) -> None:
    url = f"http://127.0.0.1:2379/v1/registry/{method}"
    urllib.request.urlopen(url, json.dumps(request).encode(), TIMEOUT_S).close()


def register(service: str, host: str, port: int) -> None:
    identity = {"service": service, "id": f"{host}:{port}", "incarnation": 1}
    registration = {**identity, "ttl_s": 3600, "endpoints": [{"host": host, "port": port}]}
    call_registry("register", {"registration": registration})


def dig(name: str, kind: str) -> set[str]:
    command = ["dig", "+short", "@127.0.0.1", "-p", str(RESOLVER_PORT), f"{name}.service.tenure", kind]
    return set(subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines())


def check_resolver(*command: str) -> None:
    """Check that a resolver passes on complete responses, also those that need TCP."""
    with running(*command):
        wait_for(lambda: dig("web", "A"), {HOSTS.get(host, host) for host, _ in ENDPOINTS})
        assert len(dig("_web._tcp", "SRV")) == len(ENDPOINTS)
        assert len(dig("n100", "A")) == 100

        # A query for addresses must not hide the SRV records of an instance with a host name.
        assert dig("api.shop", "A") == {"10.2.0.1"}
        assert dig("_api.shop._tcp", "SRV") == dig("api.shop", "SRV")
        assert dig("api.shop", "SRV") == {"1 100 443 app.example.com."}
    print(f"{command[0]} finds all instances")


def reached_backends() -> set[str]:
    """Send enough requests through HAProxy to reach every server, and return those that respond."""
    reached = set()
    for _ in range(2 * len(ENDPOINTS)):
        try:
            with urllib.request.urlopen("http://127.0.0.1:8080/", timeout=TIMEOUT_S) as response:
                reached.add(response.read().decode())
        except OSError as error:
            return {str(error)}
    return reached


def check_haproxy() -> None:
    """Check that HAProxy uses all instances, and removes only the one in maintenance."""
    for port in {port for _, port in ENDPOINTS}:
        server = ThreadingHTTPServer(("0.0.0.0", port), Backend)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    backends = {f"{HOSTS.get(host, host)}:{port}" for host, port in ENDPOINTS}
    with running("haproxy", "-db", "-f", write_recipe("haproxy")) as log:
        wait_for(reached_backends, backends)

        call_registry("set-instance", {"service": "web", "id": "10.1.0.7:9000", "maintenance": True})
        wait_for(reached_backends, backends - {"10.1.0.7:9000"})

        call_registry("set-instance", {"service": "web", "id": "10.1.0.7:9000", "maintenance": False})
        wait_for(reached_backends, backends)
        assert log.read_text().count("going DOWN") == 1
    print(f"haproxy balances over {len(backends)} instances")


def main() -> None:
    for host, port in ENDPOINTS:
        register("web", host, port)
    register("shop/api", "app.example.com", 443)

    dnsmasq_settings = f"port={RESOLVER_PORT}\nno-resolv\nno-hosts\nstop-dns-rebind\n"
    check_resolver("dnsmasq", "--no-daemon", "--conf-file=" + write_recipe("dnsmasq", dnsmasq_settings))
    check_resolver("unbound", "-d", "-c", write_recipe("unbound", UNBOUND_SETTINGS))
    check_haproxy()


if __name__ == "__main__":
    main()
