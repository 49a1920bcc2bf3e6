"""The driver for tooz, the coordination library of OpenStack.

    get_coordinator("tenure://10.0.0.7:2379", b"me")

Members of groups are keys of a lease that this process renews, so `heartbeat` need not be called.
If the lease was lost, for example in a long pause, `heartbeat` and `run_watchers` rejoin the groups.
Locks and leaders are locks of Tenure. The options `ca`, `cert`, `key` and `user` are those of
`tenure.Client`, `endpoints` names further members, and `ttl` is the time after which others notice
that this process has died.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from tooz import ToozError, coordination, locking, utils

from . import (
    Busy,
    Client,
    Delete,
    Error,
    Get,
    Key,
    Lease,
    Locked,
    Lost,
    OutcomeUnknown,
    Put,
    Stale,
    Unavailable,
)

_TTL = 30
_GROUPS, _MEMBERS, _LEADERS = "tooz/groups/", "tooz/members/", "tooz/leaders/"


@contextmanager
def _errors() -> Iterator[None]:
    """Raise the errors of tooz instead of those of this package."""
    try:
        yield
    except Unavailable as error:
        raise coordination.ToozConnectionError(str(error)) from error
    except OutcomeUnknown as error:
        raise coordination.OperationTimedOut(str(error)) from error
    except Error as error:
        raise ToozError(str(error)) from error


class ToozLock(locking.Lock):
    """A lock. Renewed by itself until it is released."""

    def __init__(self, client: Client, name: bytes) -> None:
        super().__init__(name)
        self._client, self._path = client, f"tooz/{quote(name, safe='')}"
        # With the acquiring thread. A shared lock may be held several times, and so may a lost one.
        self._held: list[tuple[int, Locked]] = []

    def _own(self) -> tuple[int, Locked] | None:
        """Return this thread's latest grant or, as any thread may release, the latest of all."""
        held = self._held.copy()
        own = [entry for entry in held if entry[0] == threading.get_ident()]
        return (own or held)[-1] if held else None

    def acquire(
        self, blocking: bool | float = True, shared: bool = False, timeout: int | None = None
    ) -> bool:
        """Return whether the lock was granted. `blocking` may be a number of seconds."""
        wait = timeout if blocking is True else float(blocking)
        with _errors():
            try:
                held = self._client.lock(self._path, wait=wait, shared=shared).acquire()
            except Busy:
                return False
        self._held.append((threading.get_ident(), held))
        return True

    def release(self) -> bool:
        """Return whether the lock was held."""
        entry = self._own()
        if entry is None:
            return False

        self._held.remove(entry)
        held = entry[1]
        is_held = not held.lost.is_set()
        with _errors():
            held.release()
        return is_held

    def is_still_owner(self) -> bool:
        """Return whether the lock is held, without a request."""
        return self.acquired

    @property
    def acquired(self) -> bool:
        """Whether the lock is held."""
        entry = self._own()
        return entry is not None and not entry[1].lost.is_set()


class ToozDriver(
    coordination.CoordinationDriverCachedRunWatchers, coordination.CoordinationDriverWithExecutor
):
    """Groups, leaders and locks."""

    CHARACTERISTICS = (
        coordination.Characteristics.NON_TIMEOUT_BASED,
        coordination.Characteristics.DISTRIBUTED_ACROSS_THREADS,
        coordination.Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        coordination.Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        coordination.Characteristics.LINEARIZABLE,
        coordination.Characteristics.SERIALIZABLE,
    )

    def __init__(self, member_id: bytes, parsed_url: Any, options: dict[str, Any]) -> None:
        super().__init__(member_id, parsed_url, options)
        given = utils.collapse(options)
        scheme = "https" if parsed_url.scheme.endswith("https") else "http"
        members = [
            parsed_url.netloc.rpartition("@")[2] or "127.0.0.1",
            *given.get("endpoints", "").split(","),
        ]
        endpoints = [one if ":/" in one else f"{scheme}://{one.strip()}" for one in members if one]
        self._ttl = float(given.get("ttl", _TTL))
        access = {name: given[name] for name in ("ca", "cert", "key", "user") if name in given}
        self._client = Client(endpoints, ttl=self._ttl, **access)
        self._lease: Lease | None = None
        #: The IDs of lost leases, which a restore can bring back.
        self._lost_leases: set[int] = set()
        self._leading: dict[bytes, Locked] = {}
        #: This member's encoded capabilities and the lease of its key, by group.
        self._memberships: dict[bytes, tuple[bytes, int]] = {}
        #: Guards the lease and the memberships.
        self._mutex = threading.RLock()

    def _start(self) -> None:
        super()._start()
        # Reopens the client after `stop`.
        self._client.__enter__()
        with _errors():
            self._lease_id()

    def _stop(self) -> None:
        # Closing would leave these grants to expire.
        for group in list(self._leading):
            with suppress(ToozError):
                self.stand_down_group_leader(group)

        self._memberships.clear()
        self._client.close()
        super()._stop()

    def _lease_id(self) -> int:
        """Return the ID of a valid lease, replacing a lost one."""
        with self._mutex:
            if self._lease is not None:
                with suppress(Lost):
                    self._lease.check()
                    return self._lease.id
                # The server may still have its keys.
                self._lost_leases.add(self._lease.id)
                self._lease.close()

            self._lease = self._client.lease(self._ttl)
            return self._lease.id

    def heartbeat(self) -> float:
        """Rejoin the groups if the lease was lost. Return the seconds within which to call again."""
        with _errors(), self._mutex:
            for group, (capabilities, lease) in list(self._memberships.items()):
                if lease != self._lease_id():
                    try:
                        self._join(group, capabilities)
                    except coordination.GroupNotCreated, coordination.MemberAlreadyExist:
                        del self._memberships[group]
                        self._joined_groups.discard(group)
        return self._ttl

    def _join(self, group_id: bytes, capabilities: bytes) -> None:
        key = self._member(group_id, self._member_id)
        group = _GROUPS + _path(group_id)
        lease = self._lease_id()
        joined = self._client.kv.txn(
            [Key(group).version > 0, Key(key).version == 0],
            then=[Put(key, capabilities, lease)],
            otherwise=[Get(group), Get(key)],
        )

        if not joined.succeeded:
            if not joined.found[0]:
                raise coordination.GroupNotCreated(group_id)
            owner = joined.found[1][0].lease
            if owner in self._lost_leases:
                self._client.kv.txn([Key(key).lease == owner], then=[Delete(key)])
                return self._join(group_id, capabilities)

            # A key with this lease that is not on record stems from an attempt whose response was lost.
            is_on_record = self._memberships.get(group_id, (b"", 0))[1] == lease
            if is_on_record or owner != lease:
                raise coordination.MemberAlreadyExist(group_id, self._member_id)

        self._memberships[group_id] = (capabilities, lease)
        self._joined_groups.add(group_id)

    def _later(self, work: Callable[[], Any]) -> Any:
        def run() -> Any:
            with _errors(), self._mutex:
                return work()

        return coordination.CoordinatorResult(self._executor.submit(run))

    def get_lock(self, name: bytes) -> ToozLock:
        """Return a lock that is not held."""
        return ToozLock(self._client, name)

    def create_group(self, group_id: bytes) -> Any:
        """Create a group."""

        def create() -> None:
            key = _GROUPS + _path(group_id)
            if not self._client.kv.txn([Key(key).version == 0], then=[Put(key, "")]).succeeded:
                raise coordination.GroupAlreadyExist(group_id)

        return self._later(create)

    def get_groups(self) -> Any:
        """Return the names of all groups."""
        return self._later(
            lambda: [unquote_to_bytes(pair.key[len(_GROUPS) :]) for pair in self._client.kv.list(_GROUPS)]
        )

    def delete_group(self, group_id: bytes) -> Any:
        """Delete a group without members."""

        def delete() -> None:
            if self._members(group_id):
                raise coordination.GroupNotEmpty(group_id)
            self._client.kv.delete(_GROUPS + _path(group_id))

        return self._later(delete)

    def join_group(self, group_id: bytes, capabilities: Any = b"") -> Any:
        """Become a member until this process leaves or ends."""
        return self._later(lambda: self._join(group_id, utils.dumps(capabilities)))

    def leave_group(self, group_id: bytes) -> Any:
        """End the membership."""

        def leave() -> None:
            self._memberships.pop(group_id, None)
            key = self._member(group_id, self._member_id)
            self._members(group_id)
            if not self._client.kv.txn([Key(key).version > 0], then=[Delete(key)]).succeeded:
                raise coordination.MemberNotJoined(group_id, self._member_id)
            self._joined_groups.discard(group_id)

        return self._later(leave)

    def get_members(self, group_id: bytes) -> Any:
        """Return the members of a group."""
        return self._later(lambda: set(self._members(group_id)))

    def get_member_capabilities(self, group_id: bytes, member_id: bytes) -> Any:
        """Return what a member has said of itself."""

        def get() -> Any:
            members = self._members(group_id)
            if member_id not in members:
                raise coordination.MemberNotJoined(group_id, member_id)
            return utils.loads(members[member_id])

        return self._later(get)

    def update_capabilities(self, group_id: bytes, capabilities: Any) -> Any:
        """Change what this member says of itself."""

        def update() -> None:
            self.heartbeat()
            self._members(group_id)
            key = self._member(group_id, self._member_id)
            membership = (utils.dumps(capabilities), self._lease_id())
            put = Put(key, *membership)
            if not self._client.kv.txn([Key(key).version > 0], then=[put]).succeeded:
                raise coordination.MemberNotJoined(group_id, self._member_id)
            self._memberships[group_id] = membership

        return self._later(update)

    def get_leader(self, group_id: bytes) -> Any:
        """Return the leader of a group, or `None`."""

        def get() -> bytes | None:
            found = self._client.kv.get(_LEADERS + _path(group_id))
            return found.value if found else None

        return self._later(get)

    def run_elect_coordinator(self) -> None:
        """Lead each group that has no leader and whose election is watched here."""
        for group in list(self._hooks_elected_leader):
            held = self._leading.get(group)
            if held is not None and not held.lost.is_set():
                continue
            self.stand_down_group_leader(group)

            path = _LEADERS + _path(group)
            with _errors():
                try:
                    held = self._client.lock(path, wait=0).acquire()
                except Busy:
                    continue
                try:
                    held.kv.put(path, self._member_id, lease=held._acquisition.session.id)
                except BaseException:
                    held.release()
                    raise

            self._leading[group] = held
            try:
                self._hooks_elected_leader[group].run(coordination.LeaderElected(group, self._member_id))
            except Exception:
                with suppress(ToozError):
                    self.stand_down_group_leader(group)
                raise

    def run_watchers(self, timeout: float | None = None) -> list[Any]:
        """Call the functions that watch groups."""
        self.heartbeat()
        called: list[Any] = super().run_watchers(timeout)
        self.run_elect_coordinator()
        return called

    def stand_down_group_leader(self, group_id: bytes) -> bool:
        """Return whether this member led the group. It does no longer."""
        held = self._leading.pop(group_id, None)
        if held is None:
            return False

        was_leader = not held.lost.is_set()
        try:
            with _errors(), suppress(Stale):
                if was_leader:
                    held.kv.delete(_LEADERS + _path(group_id))
        finally:
            held.release()
        return was_leader

    def _member(self, group_id: bytes, member_id: bytes) -> str:
        return f"{_MEMBERS}{_path(group_id)}/{_path(member_id)}"

    def _members(self, group_id: bytes) -> dict[bytes, bytes]:
        prefix, group = f"{_MEMBERS}{_path(group_id)}/", _GROUPS + _path(group_id)
        found = self._client.kv.txn(then=[Get(group), Get(prefix, prefix=True)]).found
        if not found[0]:
            raise coordination.GroupNotCreated(group_id)
        return {unquote_to_bytes(pair.key[len(prefix) :]): pair.value for pair in found[1]}


def _path(name: str | bytes) -> str:
    return quote(name, safe="")
