"""Finds the holders in this process. Test servers tell them directly, as a test may block their loop."""

from collections.abc import Container

from .._holder import scope
from .._holder.acquisition import Acquisition


def local_holders(endpoint: str, grants: Container[tuple[int, int]]) -> list[Acquisition]:
    """Return the acquisitions that have one of these grants, each given as session and token."""
    return [
        acquisition
        for client in scope.live.copy()
        if any(endpoint.endswith(f":{address.port}") for address in client.cluster.options.addresses)
        for session in client.sessions.copy()
        for acquisition in session.acquisitions.copy()
        if any((session.id, int(grant["token"])) in grants for grant in acquisition.grants)
    ]
