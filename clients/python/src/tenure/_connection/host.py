"""The IP addresses of an endpoint, each of which may lead to another member."""

import asyncio
import contextlib
import ipaddress
from collections.abc import Callable, Coroutine
from typing import Any

from .http import NotConnected, resolve
from .options import Address

#: Seconds that a new connection waits for a lookup if there are addresses from an earlier one.
_REFRESH_TIMEOUT = 0.1

Spawn = Callable[[Coroutine[Any, Any, Any]], "asyncio.Task[Any]"]


class Host:
    """The host of an endpoint. A name is resolved again for new connections."""

    def __init__(self, address: Address, spawn: Spawn) -> None:
        self.address = address
        #: Empty until a name is resolved. A failed lookup changes nothing.
        self.ips: list[str] = []
        self._spawn = spawn
        self._lookup: asyncio.Task[None] | None = None
        self._failure = ""

        with contextlib.suppress(ValueError):
            self.ips = [address.socket or str(ipaddress.ip_address(address.host))]
        self._is_name = not self.ips

    async def route(self, index: int, timeout: float, may_block: bool = True) -> list[str]:
        """Return the address number `index` and, as a fallback, one of the other IP version.

        Names such as `localhost` have addresses of both versions, of which often only one is served.
        With `may_block`, a lookup runs on the event loop if no thread can be started.
        """
        if self._is_name:
            await self._refresh(min(timeout / 4, _REFRESH_TIMEOUT) if self.ips else timeout, may_block)
        if not self.ips:
            raise NotConnected(self._failure or f"cannot resolve {self.address.host} in time")

        ip = self.ips[index % len(self.ips)]
        others = [other for other in self.ips if (":" in other) != (":" in ip)]
        return [ip, others[index % len(others)]] if others else [ip]

    def resolve_ahead(self) -> None:
        """Start a lookup in the background if there are no addresses yet."""
        if not self.ips:
            self._shared_lookup(may_block=False)

    async def _refresh(self, timeout: float, may_block: bool) -> None:
        """Wait for a lookup. Concurrent callers share one, which outlives their time limits."""
        await asyncio.wait([self._shared_lookup(may_block)], timeout=timeout)

    def _shared_lookup(self, may_block: bool) -> asyncio.Task[None]:
        if self._lookup is None or self._lookup.done():
            self._lookup = self._spawn(self._look_up(may_block))
        return self._lookup

    async def _look_up(self, may_block: bool) -> None:
        try:
            found = await resolve(self.address.host, may_block)
        except NotConnected as error:
            self._failure = str(error)
            return

        # Known addresses keep their order, as DNS servers rotate theirs.
        self.ips = [ip for ip in dict.fromkeys(self.ips + found) if ip in found]
