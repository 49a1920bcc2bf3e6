"""Finds the address that an instance advertises if it is given no host."""

import contextlib
import ipaddress
import socket
from collections.abc import Iterable

from .._connection.http import NotConnected, resolve
from .._connection.options import Address
from .._latch import Interrupted, unless

#: Time limit for each name lookup, in seconds.
_LOOKUP_TIMEOUT = 3.0


async def default_host(members: Iterable[Address]) -> str:
    """Return this machine's address on the route to a member, or else an address of its hostname.

    DNS can return a name only as a CNAME, which many clients cannot resolve, so the hostname itself is
    the last resort. Loopback addresses never count.
    """
    for member in members:
        for peer in [] if member.socket else await _resolve(member.host):
            family = socket.AF_INET6 if ":" in peer else socket.AF_INET
            # Connecting a UDP socket sends nothing.
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect((peer, member.port))
                local = str(probe.getsockname()[0])
                if _is_advertisable(local):
                    return local

    hostname = socket.gethostname()
    return next(filter(_is_advertisable, await _resolve(hostname)), hostname)


def is_local(host: str) -> bool:
    """Return whether `host` is an address of this machine, or its name with or without a domain.

    Other names are not resolved, so that an instance's host does not depend on DNS.
    """
    try:
        address = ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        name = host.rstrip(".").lower() + "."
        own = socket.gethostname().lower() + "."
        return name == "localhost." or name.startswith(own) or own.startswith(name)

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.bind((str(address), 0))
        # Connecting sends nothing. It fails for a foreign address that the system allows to bind.
        probe.connect(probe.getsockname())
        return True
    return False


async def _resolve(host: str) -> list[str]:
    """Return the addresses of a host, IPv4 first, or nothing after a failure."""
    try:
        found = await unless(resolve(host), timeout=_LOOKUP_TIMEOUT)
    except NotConnected, Interrupted:
        return []
    return sorted(found, key=lambda address: ":" in address)


def _is_advertisable(text: str) -> bool:
    address = ipaddress.ip_address(text)
    return not (address.is_loopback or address.is_link_local or address.is_unspecified)
