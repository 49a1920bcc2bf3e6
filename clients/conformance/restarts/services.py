"""Replaces the instances of a web service under load, and checks that no request or message is lost.

An application has a script `build DIRECTORY`, which creates the executable `DIRECTORY/run`. That

- listens on 127.0.0.1:$PORT, and registers this address in $SERVICE;
- for `POST /ROUTE/ID`, takes a lock and writes the key `$SERVICE/done/ID` under it, either before the
  status 200 or after the status 202;
- ends on SIGTERM as its library's README says, and logs no error.
"""

import contextlib
import http.client
import itertools
import os
import re
import secrets
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from launcher import free_ports

import tenure

CLIENTS = Path(__file__).resolve().parents[2]
#: The build script and the routes of each application.
APPLICATIONS = {
    "spring": ("java/spring/tests/rolling/build", ["orders", "messages", "tasks"]),
    "net-http": ("go/internal/restarted/http/build", ["orders"]),
    "fastapi": ("python/tests/rolling/build", ["orders", "tasks"]),
    "nestjs": ("node/test/rolling/build", ["orders", "tasks"]),
}
INSTANCES = 2
CALLERS = 4
#: The least time between the starts of a caller's requests.
REQUEST_INTERVAL_S = 0.1
#: The number of requests that a new instance serves before an old one is stopped.
WARM_UP = 10
TIMEOUT_S = 180
ORDERLY_EXITS = (0, -signal.SIGTERM, 128 + signal.SIGTERM)
LOGGED_ERROR = re.compile(r"^.*(\bERROR\b|Traceback|panic:).*$", re.MULTILINE)


class Instance:
    """A process of the application."""

    def __init__(self, home: Path, service: str) -> None:
        [self.port] = free_ports(1)
        self.log = home / f"{self.port}.log"

        environment = {**os.environ, "PORT": str(self.port), "SERVICE": service, "NO_COLOR": "1"}
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [home / "run"], cwd=home, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def stop(self) -> None:
        """Send SIGTERM, and check that the process ends in good order."""
        self.process.terminate()
        if (code := self.process.wait(TIMEOUT_S)) not in ORDERLY_EXITS:
            raise AssertionError(f"instance {self.port} exited with {code}")
        if error := LOGGED_ERROR.search(self.log.read_text(errors="replace")):
            raise AssertionError(f"instance {self.port} logged: {error[0]}")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Load:
    """Callers that find the instances through the registry, and never retry."""

    def __init__(self, resolver: tenure.Resolver, routes: list[str]) -> None:
        self._resolver = resolver
        self._routes = routes
        self._numbers = itertools.count()
        self._stopped = threading.Event()
        self._failures: list[str] = []
        #: The port that has accepted each ID.
        self.accepted: dict[str, int] = {}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Send requests during a block, and check that all have succeeded."""
        with ThreadPoolExecutor(CALLERS) as pool:
            callers = [pool.submit(self._call) for _ in range(CALLERS)]
            try:
                yield
            finally:
                self._stopped.set()

        for caller in callers:
            caller.result()
        self._check()

    def wait_for_traffic(self, instance: Instance) -> None:
        """Wait until an instance has served its first requests."""
        give_up = time.monotonic() + TIMEOUT_S
        while list(self.accepted.values()).count(instance.port) < WARM_UP:
            self._check()
            if instance.process.poll() is not None:
                raise AssertionError(f"instance {instance.port} exited with {instance.process.returncode}")
            if time.monotonic() > give_up:
                raise TimeoutError(f"instance {instance.port} receives no traffic")
            time.sleep(0.05)

    def _check(self) -> None:
        if self._failures:
            raise AssertionError(f"{len(self._failures)} requests failed: {self._failures[:5]}")

    def _call(self) -> None:
        has_found = False
        due = 0.0
        while not self._stopped.wait(max(due - time.monotonic(), 0)):
            due = time.monotonic() + REQUEST_INTERVAL_S
            if target := self._resolver.pick():
                has_found = True
                self._send(target)
            elif has_found:
                self._failures.append("no instance is routable")

    def _send(self, target: tenure.Instance) -> None:
        number = next(self._numbers)
        path = f"/{self._routes[number % len(self._routes)]}/{number}"

        try:
            with contextlib.closing(
                http.client.HTTPConnection(target.host, target.port, TIMEOUT_S)
            ) as connection:
                connection.request("POST", path)
                response = connection.getresponse()
                body = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._failures.append(f"{target.port}{path}: {error!r}")
            return

        if response.status in (http.HTTPStatus.OK, http.HTTPStatus.ACCEPTED):
            self.accepted[str(number)] = target.port
        else:
            self._failures.append(f"{target.port}{path}: {response.status} {body[:200]!r}")


def run(db: tenure.Client, name: str, home: Path, count: int) -> None:
    """Build an application in `home`, and restart it `count` times."""
    build, routes = APPLICATIONS[name]
    subprocess.run([CLIENTS / build, home], check=True)

    service = f"{name}-{secrets.token_hex(4)}"
    load = Load(db.resolve(service), routes)
    instances: list[Instance] = []
    with contextlib.ExitStack() as cleanup:
        with load.running():
            for _ in range(INSTANCES + count):
                instances.append(cleanup.enter_context(contextlib.closing(Instance(home, service))))
                load.wait_for_traffic(instances[-1])
                if len(instances) > INSTANCES:
                    instances.pop(0).stop()

        for instance in instances:
            instance.stop()

    done = {pair.key.decode().rpartition("/")[2] for pair in db.kv.list(f"{service}/done/")}
    if lost := sorted(load.accepted.keys() - done, key=int):
        raise AssertionError(f"{len(lost)} of {len(load.accepted)} accepted requests were lost: {lost[:10]}")
    if remaining := db.resolve(service).all:
        raise AssertionError(f"stopped instances are still routable: {[one.port for one in remaining]}")
    print(
        f"{name}: {count} restarts and {len(load.accepted)} requests without a failure or a loss", flush=True
    )
