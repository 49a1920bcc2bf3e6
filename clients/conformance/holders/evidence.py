"""Finds out from the members and the links which environments a driver has really met."""

import contextlib
from pathlib import Path

from .deployment import LEARNER, Deployment
from .drivers import Client


def observe(cluster: Deployment, clients: list[Client], sessions: set[str]) -> set[str]:
    """Return the permanent environments that had an effect on these clients, which held grants."""
    links = [client.link for client in clients]
    reached = {target for link in links for target in link.reached}
    by_name = [client.link for client in clients if client.access.endpoints[0].isalpha()]
    has_proxy = cluster.proxy_port in reached

    observed = {
        "user": has_refused_token(cluster, sessions),
        "tls": all(link.protocols == {"tls"} for link in links),
        "learner": not reached.isdisjoint(cluster.public_ports[LEARNER:]),
        # Behind the proxy, a client has no reason to leave the name's first address.
        "one-name": any(has_proxy or len(link.reached) > 1 for link in by_name),
        "proxy": has_proxy and reached.isdisjoint(cluster.public_ports[:LEARNER]),
        "threads": any(busy_serving_threads(process.pid) > 1 for process in cluster.processes.values()),
    }
    return {name for name, is_observed in observed.items() if is_observed}


def has_refused_token(cluster: Deployment, sessions: set[str]) -> bool:
    """Return whether a call for one of the sessions carried a token that had expired."""
    lines = (line for path in cluster.home.glob("*.audit") for line in path.read_text().splitlines())
    return any(session in line for line in lines if '"invalid token"' in line for session in sessions)


def busy_serving_threads(pid: int) -> int:
    count = 0
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text().split()
            user_ticks, system_ticks = fields[13:15]
            count += fields[1] == "(serving)" and int(user_ticks) + int(system_ticks) > 0
    return count
