"""Counts the round trips between sites that the command line waits for, with TLS.

Usage: python3 -m sites.round_trips FOLDER, where FOLDER has `tenured` and `tenure`. Needs openssl.
The links delay bytes, so the handshake of TCP is not counted.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

from holders.members import MEMBERS, Cluster
from launcher import Members, free_ports, url

from .network import ROUND_TRIP, SiteLink

ROUNDS = 3
#: Seconds in which a command reaches its queue.
SETTLING = 25 * ROUND_TRIP
#: Prints a line when it starts, and ends with its input or a signal.
WORK = ("--", "sh", "-c", "echo; exec cat")


class Site:
    """Runs the command line against one member."""

    def __init__(self, program: Path, port: int, certificate: Path) -> None:
        self.program = program
        self.env = {**os.environ, "TENURE_ENDPOINTS": f"127.0.0.1:{port}", "TENURE_CACERT": str(certificate)}

    @contextlib.asynccontextmanager
    async def start(self, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Start a command. On leaving, close its input and wait for its end."""
        pipe = subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            self.program, *arguments, env=self.env, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL
        )
        try:
            yield process
        finally:
            end_input(process)
            await process.wait()

    async def whole_lock(self) -> float:
        began = time.monotonic()
        async with self.start("lock", "whole", "--", "echo") as process:
            await started(process)
        return time.monotonic() - began

    async def handover(self) -> float:
        async with self.start("lock", "handover", *WORK) as holder:
            await started(holder)
            async with self.start("lock", "handover", *WORK) as waiter:
                await asyncio.sleep(SETTLING)
                began = time.monotonic()
                end_input(holder)
                return await started(waiter) - began


def end_input(process: asyncio.subprocess.Process) -> None:
    assert process.stdin
    process.stdin.close()


async def started(process: asyncio.subprocess.Process) -> float:
    """Return the time at which the work of a command starts."""
    assert process.stdout
    if not await asyncio.wait_for(process.stdout.readline(), 60):
        raise RuntimeError("a command has ended before its work started")
    return time.monotonic()


def create_certificate(home: Path) -> tuple[Path, Path]:
    certificate, key = home / "cert.pem", home / "key.pem"
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=member -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True)
    return certificate, key


async def measure(programs: Path, home: Path) -> None:
    certificate, key = create_certificate(home)
    with contextlib.closing(Cluster(programs / "tenured", home)) as cluster:
        cluster.peers = SiteLink(far=cluster.peer_ports, records=False)
        await cluster.peers.listen(cluster.peer_ports)
        tls_ports = free_ports(len(MEMBERS))
        for member in MEMBERS:
            urls = f"{url(cluster.ports[member])},https://127.0.0.1:{tls_ports[member]}"
            Members.start(cluster, member, listen_client_urls=urls, cert_file=certificate, key_file=key)
        await cluster.heal()

        near = tls_ports[await cluster.leader()]
        link = SiteLink(far=[near], records=False)
        await link.listen([near])
        for place, port in (("the leader's site", near), ("another site", link.ports[0])):
            site = Site(programs / "tenure", port, certificate)
            for case in (site.handover, site.whole_lock):
                least = min([await case() for _ in range(ROUNDS)])
                print(f"{case.__name__} at {place}: {least / ROUND_TRIP:.1f}", flush=True)
        link.close()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="tenure-sites-") as folder:
        asyncio.run(measure(Path(sys.argv[1]).resolve(), Path(folder)))
