"""HAProxy in front of the members, as "Behind a proxy" in docs/operations/production.md describes it."""

import re
import subprocess
from pathlib import Path

CONFIGURATION = """\
global
    maxconn 1000
    nbthread 1
    hard-stop-after 5s
defaults
    mode http
    balance roundrobin
    option httpchk GET /readyz
    timeout connect 5s
    timeout check 1s
    timeout client 30s
    timeout server 30s
    default-server inter 1s fastinter 100ms fall 3 rise 1
frontend clients
    bind 127.0.0.1:{port} {tls}
    use_backend grpc if {{ req.hdr(content-type) -m beg application/grpc }}
    default_backend json
backend json
{json}
backend grpc
{grpc}
"""
LAST_MEMBER_TIMED_OUT = re.compile(r"is DOWN, reason: Layer\d timeout.* 0 active and")


def start(home: Path, port: int, members: list[int], certificates: Path | None) -> subprocess.Popen[bytes]:
    """Balance each request anew. With `certificates`, terminate TLS and encrypt again."""
    frontend, http1, http2 = "", "", "proto h2"
    if certificates:
        identity = home / "haproxy.pem"
        identity.write_text("".join((certificates / f"server.{kind}").read_text() for kind in ("crt", "key")))
        frontend = f"ssl crt {identity} alpn h2,http/1.1"
        http1 = f"ssl ca-file {certificates}/ca.crt"
        http2 = f"{http1} alpn h2"

    servers = {f"m{number}": f"127.0.0.1:{member}" for number, member in enumerate(members)}
    json = [f"    server {name} {address} {http1} check" for name, address in servers.items()]
    grpc = [f"    server {name} {address} {http2} track json/{name}" for name, address in servers.items()]
    path = home / "haproxy.cfg"
    path.write_text(CONFIGURATION.format(port=port, tls=frontend, json="\n".join(json), grpc="\n".join(grpc)))

    with (home / "haproxy.log").open("a") as log:
        return subprocess.Popen(
            ["haproxy", "-db", "-f", path], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )


def count_overloads(home: Path) -> int:
    """Return how often a health check that timed out has removed the last member."""
    log = home / "haproxy.log"
    return len(LAST_MEMBER_TIMED_OUT.findall(log.read_text())) if log.exists() else 0
