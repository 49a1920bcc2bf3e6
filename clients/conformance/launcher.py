"""Runs the members of a cluster on loopback, for all Python tests and benchmarks."""

import contextlib
import functools
import json
import os
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

#: Below the ephemeral range, so that a restarted member finds its ports still free, and below the
#: range of the Rust tests.
PORT_BLOCKS = range(10_100, 11_980, 16)
TIMEOUT_S = 120


def _reserve_ports() -> Iterator[int]:
    """Yield unused ports. A socket on the first port of each block keeps other processes away."""
    guards = []
    for first in PORT_BLOCKS:
        with contextlib.suppress(OSError):
            guards.append(socket.create_server(("127.0.0.1", first)))
            yield from filter(_is_free, range(first + 1, first + PORT_BLOCKS.step))
    raise OSError(f"no free ports from {PORT_BLOCKS.start} to {PORT_BLOCKS.stop}")


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        tcp.bind(("127.0.0.1", port))
        udp.bind(("127.0.0.1", port))
        return True
    return False


_ports = _reserve_ports()
_ports_lock = threading.Lock()


def free_ports(count: int) -> list[int]:
    """Return ports that are unused for TCP and UDP, and that no other caller gets."""
    with _ports_lock:
        return [next(_ports) for _ in range(count)]


def url(port: int) -> str:
    return f"http://127.0.0.1:{port}"


def post(port: int, path: str, request: object) -> dict[str, Any]:
    """Send a request to one member. Raise `OSError` if it fails."""
    with urllib.request.urlopen(url(port) + path, json.dumps(request).encode(), timeout=5) as response:
        message: dict[str, Any] = json.load(response)
        return message


@functools.cache
def warn_if_unoptimised(program: Path | str) -> None:
    """Warn, once per program, of a server that is too slow for a benchmark."""
    version = subprocess.run([program, "--version"], capture_output=True, timeout=TIMEOUT_S, check=False)
    if b"unoptimised build" in version.stdout:
        print(f"{program} is an unoptimised build; measure one from `cargo build --release`", file=sys.stderr)


class Members:
    """Members of Tenure or etcd, named `prefix` and a number from 0, with data and logs in `home`."""

    def __init__(
        self,
        program: Path | str,
        home: Path,
        size: int = 3,
        prefix: str = "m",
        ports: list[int] | None = None,
        env: Mapping[str, str] | None = None,
    ) -> None:
        """Choose the ports, unless `ports` gives those for clients and then those for peers."""
        self.program = program
        self.home = home
        self.names = [f"{prefix}{number}" for number in range(size)]
        ports = ports or free_ports(2 * size)
        self.ports = ports[:size]
        self.peer_ports = ports[size:]
        self.endpoints = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self.env = env
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def advertised_peer_ports(self) -> list[int]:
        """Return the ports at which the members reach each other. A subclass may insert a proxy."""
        return self.peer_ports

    def start(self, number: int, *flags: str, **settings: object) -> None:
        """Start a member. A setting such as `data_dir` adds a flag or replaces its default."""
        name = self.names[number]
        peers = dict(zip(self.names, map(url, self.advertised_peer_ports()), strict=False))
        defaults = {
            "name": name,
            "data_dir": self.home / name,
            "listen_client_urls": url(self.ports[number]),
            "advertise_client_urls": url(self.ports[number]),
            "listen_peer_urls": url(self.peer_ports[number]),
            "initial_advertise_peer_urls": peers[name],
            "initial_cluster": ",".join(map("=".join, peers.items())),
        }
        command = [str(self.program), *flags]
        for setting, value in {**defaults, **settings}.items():
            # Two words, because python-etcd3's tests find a member by `--name NAME`.
            command += ["--" + setting.replace("_", "-"), str(value)]

        env = dict(os.environ if self.env is None else self.env)
        # Earlier releases would refuse these as flags.
        env.setdefault("TENURE_RECOVERY_WAIT", "0s")
        if len(self.names) == 1:
            env["TENURE_INITIAL_PEER_WAIT"] = "0s"

        self.home.mkdir(exist_ok=True)
        with (self.home / f"{name}.log").open("a") as log:
            self.processes[number] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env
            )

    def wait(self) -> None:
        """Wait until every member serves a linearizable read."""
        for port in self.ports:
            for _ in self._attempts(f"{url(port)} does not serve"):
                with contextlib.suppress(OSError):
                    post(port, "/v3/kv/range", {"key": "AA=="})
                    break

    def wait_until_listening(self, port: int) -> None:
        """Wait until a port accepts connections. Unlike `wait`, this needs no credentials."""
        for _ in self._attempts(f"port {port} is closed"):
            # `create_connection` would look up the address, and tests replace that lookup.
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    return

    def find_leader(self) -> int:
        """Wait until a member is the leader, and return its number."""
        attempts = self._attempts("the cluster has no leader")
        while True:
            next(attempts)
            for number, port in enumerate(self.ports):
                with contextlib.suppress(OSError):
                    status = post(port, "/v3/maintenance/status", {})
                    if status.get("leader") == status["header"]["member_id"]:
                        return number

    def kill(self, number: int) -> None:
        process = self.processes.pop(number)
        process.kill()
        process.wait()

    def close(self) -> None:
        """Kill all members. Their data and logs stay."""
        for number in list(self.processes):
            self.kill(number)

    def _attempts(self, failure: str) -> Iterator[None]:
        """Yield until the time is up or a member has exited by itself, and raise then."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            for number, process in self.processes.items():
                if process.poll() is not None:
                    log = self.home / f"{self.names[number]}.log"
                    tail = log.read_text(errors="replace")[-2000:]
                    raise RuntimeError(f"a member exited with {process.returncode}; {log} ends with:\n{tail}")
            yield
            time.sleep(0.05)
        raise TimeoutError(f"{failure} after {TIMEOUT_S} s; see the logs in {self.home}")
