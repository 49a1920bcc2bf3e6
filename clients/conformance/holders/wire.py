"""Directed episodes that call the server directly, for rules whose absence a careful client would hide."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable
from functools import partial

from .api import Message, Refused, call_once, receive, send
from .directed import WINDOW
from .episode import Episode, Script
from .history import Finding, assume, now, require
from .resources import CERTAIN, REVOCATIONS, SUCCESSOR, Entry, Resource
from .waiting import PATIENCE, attempts

#: Seconds of a TTL or delay that does not end during an episode.
FOREVER = 600


@dataclasses.dataclass
class Caller:
    """A session with one acquisition. It renews and acknowledges only when told to."""

    resource: Resource
    session: str
    owner: str

    @staticmethod
    async def open(resource: Resource, owner: str = "owner", ttl: int = FOREVER) -> Caller:
        response = await resource.cluster.call("sessions/open", ttl=ttl)
        return Caller(resource, response["session"]["id"], owner)

    def request(self, **fields: object) -> Message:
        request = {"session_id": self.session, "acquisition_id": 1}
        if self.resource.mode == "term":
            priority = int(self.owner == SUCCESSOR)
            return {
                **request,
                "name": self.resource.name,
                "candidate_id": self.owner,
                "priority": priority,
                **fields,
            }

        lock: Message = {"name": self.resource.name, "mode": f"LOCK_MODE_{self.resource.mode.upper()}"}
        if self.resource.mode == "permits":
            lock["permits"] = 2
        return {
            **request,
            "locks": [lock],
            "owner_id": self.owner,
            "wait_ms": 1,
            "keep_place": True,
            **fields,
        }

    async def acquire(self, **fields: object) -> Message:
        method = "elections/stand" if self.resource.mode == "term" else "locks/acquire"
        self.resource.history.note("call", f"{method} {fields}", self.owner)
        return await self.resource.cluster.call(method, **self.request(**fields))

    async def hold(self, **fields: object) -> Entry:
        await self.acquire(**fields)
        entry = await self.entry()
        assume(entry and entry.token, f"{self.owner} does not hold {self.resource.name}")
        assert entry
        return entry

    async def entry(self) -> Entry | None:
        return next((one for one in await self.resource.entries() if one.session == self.session), None)

    async def end(self) -> None:
        await self.resource.cluster.call(
            "sessions/end-acquisitions", session=self.session, acquisition_ids=[1]
        )

    async def renew(self) -> Message:
        return await self.resource.cluster.call("sessions/beat", sessions=[self.session], report=True)

    @contextlib.asynccontextmanager
    async def waiting(self, **fields: object) -> AsyncIterator[Awaitable[Message]]:
        """Wait in the queue with a call that is dropped at the end of the block."""
        request = self.request(wait_ms=FOREVER * 1000, **fields)
        async with send(self.resource.cluster.port(), "/v1/locks/acquire", request) as reader:
            response = asyncio.create_task(receive(reader))
            try:
                async for _ in attempts("stuck", f"{self.owner} never joined the queue"):
                    if response.done():
                        raise Finding("error", f"the call did not wait: {response.result()}")
                    if await self.entry():
                        break
                yield response
            finally:
                response.cancel()


def vouches(renewal: Message, grant: Entry) -> bool:
    """Return whether a client would extend a grant after this renewal."""
    beat = renewal["beats"][0]
    report = beat.get("report", {})
    listed = any(one["state"] == "GRANTED" for one in report.get("acquisitions", []))
    return "ttl" in beat and (listed or int(report.get("revision", 0)) < grant.token)


async def refused(call: Awaitable[Message], reason: str, rule: str) -> None:
    try:
        response = await asyncio.wait_for(call, PATIENCE)
    except Refused as error:
        require(reason in str(error), rule, f"expected {reason}, got {error}")
    except TimeoutError:
        raise Finding(rule, f"expected {reason}, but the call still waits") from None
    else:
        raise Finding(rule, f"expected {reason}, got {response.get('outcome')}")


async def barrier(action: str, mode: str, episode: Episode) -> None:
    """A holder keeps renewing and never acknowledges. Its successor waits out the last vouched TTL."""
    resource = episode.resource(mode)
    ttl = 4 * episode.attempt
    successor = await Caller.open(resource.exclusively(), SUCCESSOR)
    holder = await Caller.open(resource, ttl=ttl)
    grant = await holder.hold()
    await successor.acquire()

    deadline = now() + ttl * CERTAIN
    assume(vouches(await holder.renew(), grant), "the holder expired before the revocation")
    # A transfer's questions get half of its deadline, and noticing a renewal takes over a second.
    revocation = asyncio.create_task(resource.revoke(action, grant, deadline_s=3 + episode.attempt))
    while not (await asyncio.wait([revocation], timeout=0.1))[0]:
        # The target answers a transfer's question with a renewal.
        await successor.renew()
    await revocation
    observed = False

    async for _ in attempts("stuck", "the successor was never granted", interval=0.2):
        tokens = [entry.token for entry in await resource.entries() if entry.token]
        sent = now()
        revoked = grant.token not in tokens
        observed |= revoked and sent < deadline - 1
        if revoked and tokens:
            break
        if vouches(await holder.renew(), grant):
            require(not revoked, "vouched", "a renewal vouched for a revoked grant")
            deadline = sent + ttl * CERTAIN

    require(sent >= deadline, "barrier", f"the successor was granted {deadline - sent:.3f} s early")
    assume(observed, "the revocation came too close to the deadline")


async def untold(renewal: str, mode: str, episode: Episode) -> None:
    """A renewal that cannot report a revocation fails, and the successor waits for the holder's word."""
    resource = episode.resource(mode)
    holder = await Caller.open(resource)
    grant = await holder.hold(acquisition_id=int(renewal == "no-report"))
    successor = await Caller.open(resource.exclusively(), SUCCESSOR)
    await successor.acquire()

    if renewal == "revoked-lease":
        await episode.cluster.call("/v3/lease/revoke", ID=holder.session)
    else:
        await resource.revoke("depose" if mode == "term" else "break", grant)
    response = await episode.cluster.call(
        "sessions/beat", sessions=[holder.session], report=renewal != "no-report"
    )
    require("ttl" not in response["beats"][0], "vouched", "a renewal hid a revocation")

    await asyncio.sleep(WINDOW)
    require(not any(one.token for one in await resource.entries()), "barrier", "the successor did not wait")
    await episode.cluster.call("sessions/close", session=holder.session)
    await successor.hold()


async def lagging_report(episode: Episode) -> None:
    """A member that has not received a revocation does not vouch for the grant. Needs the peer proxy."""
    cluster = episode.cluster
    holder = await Caller.open(episode.resource("exclusive"))
    grant = await holder.hold()
    follower = (await cluster.leader() + 1) % len(cluster.ports)
    await cluster.serving(follower)

    cluster.faulty.add(follower)
    cluster.peers.inject(
        "hold-requests", lambda connection: connection.target == cluster.peer_ports[follower]
    )
    try:
        await holder.resource.revoke("break", grant)
        request = {"sessions": [holder.session], "report": True}
        renewal = await call_once(cluster.ports[follower], "/v1/sessions/beat", request, WINDOW)
        require(
            not (renewal and vouches(renewal, grant)),
            "vouched",
            "a lagging member vouched for a revoked grant",
        )
    finally:
        await cluster.heal()


async def ended_id(how: str, mode: str, episode: Episode) -> None:
    """A copy of a request does not revive its acquisition, however that ended."""
    resource = episode.resource(mode)
    caller = await Caller.open(resource)

    if how == "unsent":
        await caller.end()
    elif how == "revoked":
        await resource.revoke("depose" if mode == "term" else "break", await caller.hold(), skip_delay=True)
    else:
        grant = await caller.hold()
        await resource.call("elections/resign" if mode == "term" else "locks/release", token=grant.token)

    await refused(caller.acquire(), "ACQUISITION_ENDED", "revived")


async def leave_while_waiting(episode: Episode) -> None:
    lock = episode.resource("exclusive")
    await (await Caller.open(lock)).hold()
    waiter = await Caller.open(lock, "waiter")

    async with waiter.waiting(acquisition_id=0) as call:
        await episode.cluster.call(
            "locks/leave", names=[lock.name], session_id=waiter.session, owner_id="waiter"
        )
        await refused(call, "ACQUISITION_ENDED", "revived")


async def deposed_untracked(episode: Episode) -> None:
    """A released client that reopens its Campaign learns that it was deposed meanwhile."""
    caller = await Caller.open(episode.resource("term"))
    await caller.resource.revoke("depose", await caller.hold(acquisition_id=0))

    async with send(
        episode.cluster.port(), "/v1/elections/campaign", caller.request(acquisition_id=0)
    ) as call:
        require("ended" in await receive(call), "revived", "the deposed candidate stands again")


async def second_id(episode: Episode) -> None:
    for owner in ("leader", "waiter"):
        caller = await Caller.open(episode.resource("term"), owner)
        await caller.acquire()
        await refused(caller.acquire(acquisition_id=1 << 40 | 1), "IDENTITY_CONFLICT", "second-id")


async def late_downgrade(episode: Episode) -> None:
    lock = episode.resource("exclusive")
    grant = await (await Caller.open(lock)).hold()
    for mode in ("SHARED", "EXCLUSIVE", "SHARED"):
        await lock.call("locks/convert", mode=f"LOCK_MODE_{mode}", **grant.identity())

    reader = await Caller.open(episode.resource("shared"), "reader")
    response = await reader.acquire(wait_ms=0)
    require(response["outcome"] != "GRANTED", "overlap", "a late downgrade admitted a reader beside a writer")


async def lose(episode: Episode, caller: Caller, grant: Entry, how: str) -> None:
    """End a grant in a way that starts its lock delay."""
    if how == "kill":
        await episode.cluster.call("/v3/lease/revoke", ID=caller.session)
        await caller.end()
    else:
        await caller.resource.revoke("break", grant)
        await caller.end()

    async for _ in attempts("delay", "the lock delay did not start"):
        if "delay" in (await episode.cluster.call("locks/inspect", name=episode.name))["lock"]:
            return


async def upgrade_in_delay(how: str, episode: Episode) -> None:
    lock = episode.resource("shared")
    survivor = await (await Caller.open(lock)).hold()
    lost = await Caller.open(lock, "lost")
    await lose(episode, lost, await lost.hold(delay_s=FOREVER), how)

    response = await lock.call("locks/convert", mode="LOCK_MODE_EXCLUSIVE", **survivor.identity())
    require(response["outcome"] == "BUSY", "delay", f"an upgrade during a delay was {response['outcome']}")


async def shortened_delay(how: str, episode: Episode) -> None:
    lock = episode.resource("shared")
    first = await Caller.open(lock, "first")
    second = await Caller.open(lock, "second")
    short = await second.hold(delay_s=1)
    await lose(episode, first, await first.hold(delay_s=FOREVER), how)
    writer = await Caller.open(lock.exclusively(), "writer")
    await writer.acquire()

    await lose(episode, second, short, how)
    await asyncio.sleep(3 * WINDOW)
    require((await writer.acquire())["outcome"] != "GRANTED", "delay", "a short delay replaced a long one")


async def reduced_capacity(episode: Episode) -> None:
    semaphore = episode.resource("permits")
    await semaphore.set_capacity(3)
    grant = await (await Caller.open(semaphore)).hold()

    async with (await Caller.open(semaphore, "waiter")).waiting() as call:
        await semaphore.set_capacity(1)
        await semaphore.call("locks/release", **grant.identity())
        await refused(call, "CAPACITY_MISMATCH", "capacity")


async def keep_place(acquisition_id: int, episode: Episode) -> None:
    lock = episode.resource("exclusive")
    await (await Caller.open(lock)).hold()
    waiter = await Caller.open(lock, "waiter")
    async with waiter.waiting(acquisition_id=acquisition_id):
        await asyncio.sleep(WINDOW / 4)

    await asyncio.sleep(WINDOW)
    require(await waiter.entry(), "queue-order", "a dropped call with keep_place left the queue")


async def pending_request(episode: Episode) -> None:
    """A new Follow stream and every report repeat a pending request to release."""
    holder = await Caller.open(episode.resource("exclusive"))
    await holder.resource.request_release(await holder.hold())

    request = {"name": episode.name, "session_id": holder.session, "owner_id": holder.owner}
    async with send(episode.cluster.port(), "/v1/locks/follow", request) as stream:
        events = [await receive(stream), await receive(stream)]
    require(any("release_requested" in event for event in events), "request-lost", "Follow omits the request")
    require("release_requested" in str(await holder.renew()), "request-lost", "the report omits the request")


def scripts() -> dict[str, Script]:
    table: dict[str, Script] = {
        f"barrier-{name}": partial(barrier, *how) for name, how in REVOCATIONS.items()
    }
    for how in ("unsent", "released", "revoked"):
        table[f"ended-id-{how}-lock"] = partial(ended_id, how, "exclusive")
        table[f"ended-id-{how}-term"] = partial(ended_id, how, "term")
    for how in ("kill", "break"):
        table[f"upgrade-in-delay-{how}"] = partial(upgrade_in_delay, how)
        table[f"shortened-delay-{how}"] = partial(shortened_delay, how)

    for how in ("no-id", "no-report", "revoked-lease"):
        table[f"untold-{how}-lock"] = partial(untold, how, "exclusive")
        table[f"untold-{how}-term"] = partial(untold, how, "term")

    table["keep-place-untracked"] = partial(keep_place, 0)
    table["keep-place-tracked"] = partial(keep_place, 1)
    for script in (
        leave_while_waiting,
        deposed_untracked,
        second_id,
        late_downgrade,
        reduced_capacity,
        pending_request,
    ):
        table[script.__name__.replace("_", "-")] = script
    return {f"server/{name}": script for name, script in table.items()}
