"""The service registry: registers an instance and keeps it alive."""

import asyncio
import math
import os
import random
import secrets
import socket
import time
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from .. import _clock, _failures
from .._callbacks import log, on_loop
from .._clock import Duration
from .._connection.backoff import Backoff
from .._connection.responses import Fault, Message
from .._holder.scope import Scopes, best_effort
from .._latch import Latch, schedule, wait_any
from .._warnings import warn, warn_if_dropped
from ..errors import Closed, ClusterChanged, Error, Lost, OutcomeUnknown, Refused, Unavailable, Untrusted
from .advertise import default_host, is_local
from .check import Check, Health

_TTL_DEFAULT = 15.0
#: Seconds for which a leaving instance keeps its port open, if the server has not told them.
_SHUTDOWN_DELAY_DEFAULT = 8.0
#: The server's limit for the deadline of a drain, in seconds.
_DRAIN_MAX = 86_400
#: No instance has this revision, so a change that requires it only returns the instance.
_NO_REVISION = 1


class Registered:
    """A registered instance. Others can find it until it is deregistered or this process ends."""

    def __init__(self, scopes: Scopes, registration: Message, takeover: bool) -> None:
        self._scopes, self._registration, self._takeover = scopes, registration, takeover
        self._id = registration["id"]
        #: The process that registered the instance, or 0.
        self._process = 0
        self._health, self._note = "HEALTH_PASSING", ""
        self._ttl, self._changed = _TTL_DEFAULT, Latch()
        self._beating: asyncio.Task[None] | None = None
        self._drain: Message | None = None
        #: The latest drain or undrain. An earlier one that is still in progress gives way to it.
        self._latest_change: Message = {}
        #: The registry has lost the record, and the new one may still lack the drain.
        self._is_recreated = False
        #: The heartbeat task has yet to set `_drain`.
        self._is_drain_due = False
        #: The timeline in which the instance was last registered.
        self._timeline = scopes.pin.timeline
        self._check: Check | None = None
        self._checking: asyncio.Task[None] | None = None
        self._replaced: list[Callable[[], object]] = []
        #: An outage has prevented the first registration so far.
        self._is_pending = False
        #: The reason that was last logged since the instance was registered.
        self._reported = ""
        self._shutdown_delay = _SHUTDOWN_DELAY_DEFAULT
        #: Why the registration has ended, unless this process has ended it.
        self.error: Error | None = None
        self._mark_used = warn_if_dropped(self, f"`register` of service {registration['service']}")

    async def register(self) -> Registered:
        """Register the instance. In an outage that outlasts the timeout, continue in the background."""
        self._mark_used()
        self._scopes.shutdown.check()
        scope = self._scopes.open()
        endpoints = self._registration["endpoints"]
        if not endpoints or not endpoints[0]["host"] or is_local(endpoints[0]["host"]):
            self._registration["machine"] = socket.gethostname()
        for endpoint in endpoints:
            endpoint["host"] = endpoint["host"] or await default_host(self._scopes.options.addresses)

        if self._process != os.getpid():
            # A forked process, or a registration after a deregistration, is a new incarnation.
            self._process = os.getpid()
            self._beating = self._checking = None
            self._changed = Latch()
            self.error = None
            incarnation = max(time.time_ns() // 1_000_000, self._registration.get("incarnation", 0) + 1)
            identity = self._id or f"{socket.gethostname()}-{secrets.token_hex(4)}"
            self._registration.update(id=identity, incarnation=incarnation)

        try:
            await self._register_first()
        except asyncio.CancelledError:
            scope.cluster.spawn(best_effort(self._remove()))
            raise
        except ClusterChanged, Untrusted:
            raise
        except (Unavailable, OutcomeUnknown) as error:
            self._report(error)
            self._is_pending = True
            self._changed.set("due")
        except Refused:
            # Deregistering could remove another process's instance.
            self._process = 0
            raise

        if scope.closed.reason or self._scopes.shutdown.begun.reason:
            await best_effort(self.deregister())
            raise Closed

        self._stop_tasks()
        scope.cleanups[self.deregister] = self._scopes
        self._beating = scope.cluster.spawn(self._beat())
        self._begin_checks()

        unsubscribe = self._scopes.shutdown.begun.on_set(
            lambda _: schedule(scope.cluster.loop, self._drain_for_shutdown)
        )
        self._beating.add_done_callback(lambda _: unsubscribe())
        return self

    async def _register_first(self) -> None:
        told = await self._register(self._takeover)
        outcome = told.get("outcome")
        if outcome != "REGISTERED":
            text = {
                "ALREADY_REGISTERED": "is registered by another running process; give each replica"
                " its own id, or take over after a restart",
            }.get(
                str(outcome),
                "was registered or deregistered later than this process started; check the system clock",
            )
            name = f"{self._registration['id']} of {self._registration['service']}"
            raise Refused(f"{name} {text}", reason=str(outcome))

        self._is_pending = False
        self._ttl = float(told.get("ttl_s", 0)) or _TTL_DEFAULT

    def _report(self, error: Exception) -> None:
        """Warn of a new reason why the instance is not registered. All outages count as one reason."""
        reason = str(error) if isinstance(error, Refused) else "outage"
        if reason != self._reported:
            self._reported = reason
            name = f"{self._registration['id']} of {self._registration['service']}"
            warn(f"cannot register instance {name}, retrying: {error}")

    def check(
        self,
        function: Callable[[], Any],
        *,
        every: Duration = 5.0,
        timeout: Duration = 2.0,
        failures: int = 3,
    ) -> Registered:
        """Call `function` every so often, and report the instance's health accordingly.

        The check passes if the function returns. It fails if the function raises an exception, returns
        `False` or takes longer than `timeout` seconds. After so many `failures` in a row, the instance is
        sent no more work. If it is not registered yet, it is sent none until a check has passed.

        A function that is not a coroutine runs in a thread of its own.
        """
        return self._use(Check(function, every, timeout, failures))

    def _use(self, check: Check) -> Registered:
        self._check = check
        if self._beating is None or self._process != os.getpid():
            self._health = "HEALTH_STARTING"
        else:
            self._begin_checks()
        return self

    def _begin_checks(self) -> None:
        self._end_checks()
        if self._check is not None:
            self._checking = self._scopes.open().cluster.spawn(self._check.run(self.health), inherits=True)

    def _end_checks(self) -> None:
        if self._checking is not None:
            self._checking.cancel()

    def health(self, health: Health, note: str = "") -> None:
        """Set the health: `starting`, `passing`, `warning` or `critical`. It is sent at once."""
        if health not in ("starting", "passing", "warning", "critical"):
            raise ValueError(f"invalid health {health!r}; choose starting, passing, warning or critical")
        self._health, self._note = f"HEALTH_{health.upper()}", note
        self._changed.set("due")

    def on_replaced(self, callback: Callable[[], object]) -> None:
        """Call `callback` when the registration has ended with an `error`, as after a takeover of its ID."""
        self._replaced.append(callback)

    async def drain(self, deadline: Duration = 300.0, reason: str = "") -> None:
        """Stop new traffic to the instance. Its remaining work may be cut off after `deadline` seconds.

        Raise `Refused` if fewer instances than the service's policy requires would remain.
        """
        seconds = max(_clock.whole_seconds("deadline", deadline), 1)
        change = {"drain": {"deadline_s": seconds, "reason": reason}}
        if await self._set(change):
            self._drain = change

    async def undrain(self) -> None:
        """Let the instance receive traffic again. Raise `Closed` during a shutdown."""
        self._scopes.shutdown.check()
        self._drain = None
        await self._set({"undrain": True})

    async def _set(self, change: Message) -> bool:
        """Apply a change. Return false if a later one has replaced it.

        Each request names a revision, so that a late copy of it has no effect.
        """
        self._latest_change = change
        request = {"service": self._registration["service"], "id": self._registration["id"], **change}
        outcome = "CHANGED" if request["id"] else "NOT_REGISTERED"
        revision = _NO_REVISION

        while outcome == "CHANGED":
            response = await self._scopes.call(
                "/v1/registry/set-instance", {**request, "if_revision": revision}
            )
            if self._latest_change is not change:
                return False
            outcome = response.get("outcome", "")
            if instance := response.get("instance"):
                self._check_incarnation(instance)
                revision = int(instance["mod_revision"])

        if outcome != "SET":
            why = "too few instances would remain" if outcome == "MIN_AVAILABLE" else "it is not registered"
            raise Refused(
                f"cannot change instance {request['id']} of {request['service']}: {why}", reason=outcome
            )
        return True

    def _check_incarnation(self, instance: Message) -> None:
        """Raise `Refused` if another process has the ID, because a drain would apply to that one."""
        own = self._registration
        if "incarnation" in own and int(instance["registration"].get("incarnation", 0)) != own["incarnation"]:
            text = f"instance {own['id']} of {own['service']} was taken over by another process"
            raise Refused(text, reason="NOT_REGISTERED")

    async def deregister(self) -> None:
        """Remove the instance at once."""
        await self._leave(self._scopes.current().failure)

    async def leave(self) -> None:
        """Remove the instance, and wait until callers have noticed. Close its port afterwards.

        The cluster says how long that takes. In an outage, log a warning instead.
        """
        try:
            await self.deregister()
        except Error as error:
            warn(f"instance {self._registration['id']} is left to expire: {error}")
        else:
            await asyncio.sleep(self._shutdown_delay)

    async def _leave(self, failure: str) -> None:
        if self._process != os.getpid():
            return

        # The call would also remove the instance of an earlier process that still has the ID.
        may_be_anothers = self._is_pending and bool(self._id) and not self._takeover
        removal = self._remove(failure)
        if may_be_anothers or isinstance(self.error, ClusterChanged):
            removal.close()
        else:
            self._note_shutdown_delay(await removal)

    def _note_shutdown_delay(self, response: Message) -> None:
        self._shutdown_delay = float(response.get("shutdown_delay_s", 0)) or self._shutdown_delay

    def _remove(self, failure: str = "") -> Coroutine[Any, Any, Message]:
        """Stop the heartbeats now, and return the call that removes this incarnation."""
        self._stop_tasks()
        self._process = 0
        self._drain = None
        self._scopes.current().cleanups.pop(self.deregister, None)
        request = {name: self._registration[name] for name in ("service", "id", "incarnation")}
        if failure:
            request["failure"] = failure
        return self._scopes.current().cluster.call("/v1/registry/deregister", request)

    def _stop_tasks(self) -> None:
        self._end_checks()
        if self._beating is not None:
            self._beating.cancel()
            self._beating = None

    async def __aenter__(self) -> Registered:
        return await self.register()

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        await best_effort(
            self._leave("" if self._scopes.shutdown.begun.reason else _failures.describe(error))
        )

    @property
    def _reported_health(self) -> str:
        # Keeps traffic away until the drain is restored.
        return "HEALTH_STARTING" if self._is_recreated and self._drain else self._health

    def _drain_for_shutdown(self) -> None:
        """Have the heartbeat task drain the instance, as it keeps trying through an outage."""
        left = min(max(self._scopes.shutdown.stop_at - _clock.now(), 1), _DRAIN_MAX)
        self._drain = self._drain or {"drain": {"deadline_s": math.ceil(left), "reason": "shutdown"}}
        self._is_drain_due = True
        self._changed.set("due")

    async def _force_drain(self) -> None:
        # A call of the application that replaces this one may be refused, so the drain then stays due.
        if self._drain is not None:
            if not await self._set({**self._drain, "force": True}):
                return
            self._changed.set("due")

        self._is_drain_due = False
        self._is_recreated = False

    async def _register(self, takeover: bool) -> Message:
        request = {
            "registration": self._registration,
            "health": self._reported_health,
            "note": self._note,
            "takeover": takeover,
        }
        response = await self._scopes.call("/v1/registry/register", request)
        self._timeline = self._scopes.pin.timeline
        self._note_shutdown_delay(response)
        return response

    async def _register_again(self) -> str:
        """Register what the registry has lost. Return a heartbeat's outcome, or `DEREGISTERED`."""
        self._is_recreated = True
        self._is_drain_due = True
        # A restore can bring back an earlier process with this ID. A later one is never replaced.
        told = await self._register(bool(self._timeline.ended.reason))
        self._ttl = float(told.get("ttl_s", 0)) or self._ttl
        known = told.get("instance", {}).get("registration", {})
        is_ours = int(known.get("incarnation", 0)) == self._registration["incarnation"]
        outcome = told.get("outcome")
        if outcome == "REGISTERED" or (outcome == "SUPERSEDED" and is_ours):
            return "ALIVE"
        return "DEREGISTERED" if outcome == "DEREGISTERED" else "SUPERSEDED"

    def _end(self, error: Error) -> None:
        """Tell the application why the heartbeats end."""
        self.error = error
        self._end_checks()
        name = f"{self._registration['id']} of {self._registration['service']}"
        warn(f"instance {name} is no longer registered: {error}")
        for callback in self._replaced:
            on_loop(callback)

    async def _beat(self) -> None:
        backoff, sent = Backoff(), _clock.now()
        round_trip = 0.0
        while True:
            due = sent + self._ttl / 3 * random.uniform(0.9, 1.1)
            await wait_any(self._changed, self._timeline.ended, timeout=due - _clock.now())
            self._changed = Latch()
            now = _clock.now()
            heartbeat = {
                "service": self._registration["service"],
                "id": self._registration["id"],
                "incarnation": self._registration["incarnation"],
                "health": self._reported_health,
                "note": self._note,
                "confirmed": True,
            }
            timeout = min(max(self._ttl / 6, round_trip * 2), self._ttl / 2)
            try:
                if self._is_pending:
                    if self._scopes.shutdown.begun.reason:
                        return
                    await self._register_first()
                told = await self._scopes.current().cluster.once(
                    "/v1/registry/beat", {"heartbeats": [heartbeat]}, timeout
                )
                round_trip = _clock.now() - now
                result = told["results"][0]
                if result.get("outcome") == "NOT_REGISTERED" or self._timeline.ended.reason:
                    result = {"outcome": await self._register_again()}
                if self._is_drain_due and result.get("outcome") == "ALIVE":
                    await self._force_drain()
            except (Fault, Error) as error:
                if stranded := self._scopes.pin.timeline.stranded:
                    return self._end(ClusterChanged(stranded))
                # The link may be slow rather than dead.
                round_trip = _clock.now() - now
                if isinstance(error, Fault) and _clock.now() < sent + self._ttl:
                    log.info("cannot send a heartbeat of instance %s: %s", heartbeat["id"], error)
                else:
                    self._report(error)
                self._changed.set("due")
                await asyncio.sleep(min(backoff.pause(), self._ttl / 6))
                continue
            if result.get("outcome") == "SUPERSEDED":
                return self._end(Lost("another process has registered with its ID"))
            if result.get("outcome") == "DEREGISTERED":
                return self._end(Lost("an operator has deregistered it"))
            self._ttl = float(result.get("ttl_s", 0)) or self._ttl
            backoff, sent = Backoff(), now
            self._reported = ""


def registration(
    service: str,
    *,
    id: str,
    host: str,
    port: int,
    endpoints: Mapping[str, tuple[str, int]] | None,
    labels: Mapping[str, str] | None,
    zone: str,
    version: str,
    weight: int | None,
    ttl: Duration,
) -> Message:
    """Return the description of an instance of this process."""
    listed = [{"host": host, "port": port}] if port else []
    listed += [{"name": key, "host": at[0], "port": at[1]} for key, at in (endpoints or {}).items()]
    described = {
        "service": service,
        "id": id,
        "endpoints": listed,
        "labels": dict(labels or {}),
        "version": version,
        "zone": zone,
        "ttl_s": _clock.whole_seconds("ttl", ttl),
    }
    return described if weight is None else {**described, "weight": weight}
