"""Tests the documented configurations while members and instances fail. `outages` builds the network.

1. All instances are cut off from the members, and return. No client may see an error.
2. A host with half of the instances dies. Errors must end within one TTL and the DNS cache.
3. The member that all clients use is cut off, the host with all instances dies, and replacements
   start elsewhere. Errors must end within one TTL, the staleness limit and one check interval.
4. The quorum is lost. All clients must keep reaching the replacements.
5. The cluster recovers, and all instances go into maintenance. No client may reach them any more.

Members answer late by default. With the argument `strict`, they have `--dns-max-stale`, and only
steps 3 and 4 run.
"""

import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from recipes import HOME, PAGE, RESOLVER_PORT, UNBOUND_SETTINGS, running, wait_for, write_recipe

TTL_S = 5
MAX_STALE_S = 5
IS_STRICT = "strict" in sys.argv
CHECK_INTERVAL_S = 1
DNS_TTL_S = 5
MEMBERS = (1, 2, 3)
OLD_HOST = 4
NEW_HOST = 5
SECOND_HOST = 6
INSTANCE_PORTS = (9000, 9001, 9002)
DNSMASQ_PORT = RESOLVER_PORT + 1

NGINX_SETTINGS = f"""
daemon off;
pid {HOME}/nginx.pid;
events {{}}
http {{
  access_log off;
  include {HOME}/upstream.conf;
  server {{ listen 8081; location / {{ proxy_pass http://web; }} }}
}}
"""


def request(port: int) -> set[str]:
    """Return the host that responds to a request through a proxy, if any."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=1.5) as response:
            return {response.read().decode().split(":")[0]}
    except OSError:
        return set()


def query(
    server: str, port: int, pattern: str = r"\sA\s+([0-9.]+)", name: str = "web.service.tenure"
) -> set[str]:
    """Return the matches in dig's output for a name; by default the service's addresses."""
    command = ["dig", "+tries=1", "+time=3", f"@{server}", "-p", str(port), name]
    return set(
        re.findall(pattern, subprocess.run(command, capture_output=True, text=True, check=False).stdout)
    )


PROXIES = {"haproxy": partial(request, 8080), "nginx": partial(request, 8081), "grpc": partial(request, 8082)}
RESOLVERS = {
    "unbound": partial(query, "127.0.0.1", RESOLVER_PORT),
    "dnsmasq": partial(query, "127.0.0.1", DNSMASQ_PORT),
}
CLIENTS = PROXIES | RESOLVERS


def address(host: int) -> str:
    return f"10.0.0.{host}"


def run(command: str) -> str:
    return subprocess.run(command.split(), stdout=subprocess.PIPE, text=True, check=True).stdout


def start_on(host: int, command: str) -> None:
    with (HOME / f"host{host}.log").open("a") as log:
        subprocess.Popen(f"ip netns exec host{host} {command}".split(), stdout=log, stderr=log)


def filter_packets(host: int, rule: str) -> None:
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    run(f"ip netns exec host{host} nft table ip cut {{ {chain}; }}")


def remove_filters() -> None:
    for member in MEMBERS:
        run(f"ip netns exec host{member} nft flush ruleset")


def wait_for_status(status: str, name: str = "web.service.tenure") -> None:
    for member in MEMBERS:
        wait_for(partial(query, address(member), 8600, r"status: (\w+)", name), {status})


def start_members() -> None:
    cluster = ",".join(f"m{member}=http://{address(member)}:2380" for member in MEMBERS)
    limit = f"--dns-max-stale {MAX_STALE_S}s" if IS_STRICT else ""
    for member in MEMBERS:
        url = f"http://{address(member)}"
        start_on(
            member,
            f"tenured --name m{member} --data-dir {HOME}/m{member} --initial-cluster {cluster}"
            f" --listen-client-urls {url}:2379 --advertise-client-urls {url}:2379"
            f" --listen-peer-urls {url}:2380 --initial-advertise-peer-urls {url}:2380"
            f" --listen-dns {address(member)} {limit}",
        )
    wait_for_status("NXDOMAIN")


def start_instances(host: int) -> None:
    for port in INSTANCE_PORTS:
        start_on(
            host,
            f"tenure register web --host {address(host)} --port {port} --ttl {TTL_S}s"
            f" --check tcp --every {CHECK_INTERVAL_S}s -- service serve {address(host)}:{port}",
        )


def recipe_for_all_members(language: str, settings: str) -> str:
    """Write a resolver's configuration with one address line per member, and return its path."""
    path = Path(write_recipe(language, settings))
    lines = "".join(rf"\g<1>{address(member)}\g<2>" for member in MEMBERS)
    path.write_text(re.sub(r"(.*)127\.0\.0\.1(.8600\n)", lines, path.read_text()))
    return str(path)


def start_clients(stack: ExitStack) -> None:
    guide = PAGE.with_name("service-discovery.md").read_text()
    (template,) = re.findall(r"^upstream web .*?^}\n", guide, re.DOTALL | re.MULTILINE)
    (HOME / "upstream.tpl").write_text(template)
    (HOME / "upstream.conf").write_text("upstream web { server 127.0.0.1:1 down; }")
    (HOME / "nginx.conf").write_text(NGINX_SETTINGS)

    nginx = f"nginx -e stderr -c {HOME}/nginx.conf"
    dnsmasq_settings = f"port={DNSMASQ_PORT}\nno-resolv\nno-hosts\n"
    for command in (
        f"haproxy -db -f {write_recipe('haproxy')}",
        nginx,
        f"tenure render {HOME}/upstream.tpl={HOME}/upstream.conf -- {nginx} -s reload",
        "service relay 127.0.0.1:8082",
        f"unbound -d -c {recipe_for_all_members('unbound', UNBOUND_SETTINGS)}",
        f"dnsmasq --no-daemon --conf-file={recipe_for_all_members('dnsmasq', dnsmasq_settings)}",
    ):
        stack.enter_context(running(*command.split()))


def last_errors(duration_s: float, *hosts: int) -> dict[str, float]:
    """Use all clients for a while. Return when each last found no host or another one, if it did."""
    expected = set(map(address, hosts))
    start = time.monotonic()
    errors = {}

    def use(name: str, client: Callable[[], set[str]]) -> None:
        while (elapsed_s := time.monotonic() - start) < duration_s:
            found = client()
            if not found or not found <= expected:
                errors[name] = elapsed_s
            time.sleep(0.2)

    with ThreadPoolExecutor(len(CLIENTS)) as pool:
        list(pool.map(use, CLIENTS, CLIENTS.values()))
    return errors


def kill_host(host: int) -> None:
    run(f"ip link set link{host} down")
    for pid in run(f"ip netns pids host{host}").split():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def wait_for_live_instances(counts: str) -> None:
    wait_for(lambda: set(re.findall(r"\d+ of \d+", run("tenure why web"))), {counts})


def check_full_partition() -> None:
    start_instances(SECOND_HOST)
    wait_for_live_instances("6 of 6")

    for member in MEMBERS:
        filter_packets(member, f"ip saddr {address(OLD_HOST)}-{address(SECOND_HOST)} drop")
    errors = last_errors(TTL_S + 3 * DNS_TTL_S, OLD_HOST, SECOND_HOST)
    assert "6 silent but still in rotation" in run("tenure why web")

    remove_filters()
    errors |= last_errors(3 * DNS_TTL_S, OLD_HOST, SECOND_HOST)
    wait_for_live_instances("6 of 6")
    assert not errors, errors
    print("no errors during and after a full partition")


def check_loss_of_half_the_instances() -> None:
    kill_host(SECOND_HOST)

    limit_s = TTL_S + DNS_TTL_S
    errors = last_errors(limit_s + 2 * DNS_TTL_S, OLD_HOST)
    print(
        "half lost, last error:", ", ".join(f"{name} after {errors.get(name, 0):.1f} s" for name in CLIENTS)
    )
    assert all(errors.get(name, 0) <= limit_s for name in PROXIES), f"the limit is {limit_s} s"
    assert all(errors.get(name, 0) <= limit_s + 1 for name in RESOLVERS), "caches expire by whole seconds"


def check_dead_host_and_cut_off_member() -> None:
    filter_packets(1, f"ip saddr {address(2)}-{address(3)} drop")
    kill_host(OLD_HOST)
    start_instances(NEW_HOST)

    limit_s = TTL_S + MAX_STALE_S + CHECK_INTERVAL_S
    errors = last_errors(limit_s + 3 * DNS_TTL_S, NEW_HOST)
    errors = {name: errors.get(name, 0) for name in CLIENTS}
    print("last error:", ", ".join(f"{name} after {errors[name]:.1f} s" for name in CLIENTS))
    assert all(errors[name] <= limit_s for name in PROXIES), f"the limit is {limit_s} s"
    assert all(errors[name] <= limit_s + DNS_TTL_S for name in RESOLVERS), (
        "a resolver exceeds the records' TTL"
    )


def check_lost_quorum() -> None:
    filter_packets(2, f"ip saddr {address(1)}-{address(3)} drop")
    errors = last_errors(MAX_STALE_S, NEW_HOST)
    wait_for_status("SERVFAIL", "web.service.tenure" if IS_STRICT else "db.leader.tenure")

    errors |= last_errors(4 * DNS_TTL_S, NEW_HOST)
    assert not errors, errors
    print("no errors without a quorum")


def check_removal_of_last_instances() -> None:
    remove_filters()
    wait_for_status("NXDOMAIN", "db.leader.tenure")

    for port in INSTANCE_PORTS:
        run(f"tenure maintenance web {address(NEW_HOST)}:{port} on")
    for client in CLIENTS.values():
        wait_for(client, set())
    print("the last instances leave the rotation")


def main() -> None:
    os.environ["TENURE_ENDPOINTS"] = ",".join(f"{address(member)}:2379" for member in MEMBERS)
    start_members()
    start_instances(OLD_HOST)

    with ExitStack() as stack:
        # Make the clients that keep a connection choose the first member.
        for member in (2, 3):
            filter_packets(member, "ip saddr 10.0.0.100 tcp dport 2379 reject with tcp reset")
        start_clients(stack)
        for name in ("nginx", "grpc"):
            wait_for(CLIENTS[name], {address(OLD_HOST)})
        remove_filters()

        wait_for_live_instances("3 of 3")
        for client in CLIENTS.values():
            wait_for(client, {address(OLD_HOST)})

        if not IS_STRICT:
            check_full_partition()
            check_loss_of_half_the_instances()
        check_dead_host_and_cut_off_member()
        check_lost_quorum()
        if not IS_STRICT:
            check_removal_of_last_instances()


if __name__ == "__main__":
    main()
