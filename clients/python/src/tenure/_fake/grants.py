"""Sessions, locks and elections of the fake server."""

import functools
import itertools
from base64 import b64encode
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field

from .._connection.responses import Message
from .keys import Keys, Refusal


@dataclass
class _Place:
    """A holder of a lock or a leader, or one who waits to be."""

    session: int
    owner: str
    request: Message
    token: int = 0
    ended: str = ""
    note: str = ""
    release_requested: Message | None = None
    value: str = ""
    epoch: int = 0


@dataclass
class _Queue:
    """A lock or an election."""

    holders: list[_Place] = field(default_factory=list)
    waiting: list[_Place] = field(default_factory=list)
    epoch: int = 0


class Grants(Keys):
    """Sessions and their tracked acquisitions."""

    def __init__(self) -> None:
        super().__init__()
        self._now = 0.0
        self._lease_ids = itertools.count(7_000)
        self._locks: dict[str, _Queue] = {}
        self._elections: dict[str, _Queue] = {}
        #: The places of each acquisition, by session and id. An ended acquisition has none.
        self._acquisitions: dict[tuple[int, int], list[tuple[_Queue, _Place]]] = {}

    # Sessions, which are leases too.

    async def _v3_lease_grant(self, request: Message) -> Message:
        identity = int(request.get("ID", 0)) or next(self._lease_ids)
        ttl = float(request["TTL"])
        self._sessions[identity] = (ttl, self._now + ttl)
        return {"ID": str(identity), "TTL": str(int(ttl))}

    async def _v3_lease_revoke(self, request: Message) -> Message:
        self._end_session(int(request["ID"]), "CLOSED")
        self._serve_queues()
        return {}

    async def _v3_lease_keepalive(self, request: Message) -> Message:
        return {"result": {"ID": request["ID"], "TTL": str(self._renew(int(request["ID"])))}}

    async def _v1_sessions_open(self, request: Message) -> Message:
        granted = await self._v3_lease_grant({"TTL": request["ttl"]})
        return {"session": {"id": granted["ID"], "ttl": granted["TTL"]}, "tracks_acquisitions": True}

    async def _v1_sessions_beat(self, request: Message) -> Message:
        beats = [{"ttl": self._renew(one), "report": self._report(one)} for one in request["sessions"]]
        return {"beats": beats, "tracks_acquisitions": True}

    async def _v1_sessions_follow(self, request: Message) -> AsyncGenerator[Message]:
        async def follow() -> AsyncGenerator[Message]:
            while request["session"] in self._sessions:
                changed = self._changed
                yield {"report": self._report(request["session"])}
                await changed.wait()
            yield {"ended": {"how": "EXPIRED"}}

        return follow()

    async def _v1_sessions_end_acquisitions(self, request: Message) -> Message:
        for identity in request["acquisition_ids"]:
            self._end_acquisition(request["session"], identity)
        return {}

    def _end_acquisition(self, session: int, identity: int) -> None:
        for queue, place in self._acquisitions.get((session, identity), []):
            self._end(queue, place, "RELEASED")
        self._acquisitions[session, identity] = []
        self._serve_queues()

    def _report(self, session: int) -> Message:
        entries = [
            {"id": identity, **_state([place for _, place in places])}
            for (owner, identity), places in self._acquisitions.items()
            if owner == session and places
        ]
        return {"revision": self._revision, "acquisitions": entries}

    async def _v1_sessions_close(self, request: Message) -> Message:
        return await self._v3_lease_revoke({"ID": request["session"]})

    def _renew(self, identity: int) -> int:
        if identity not in self._sessions:
            return 0
        ttl = self._sessions[identity][0]
        self._sessions[identity] = (ttl, self._now + ttl)
        return int(ttl)

    def _end_session(self, identity: int, how: str) -> None:
        if self._sessions.pop(identity, None) is None:
            return
        for queue in [*self._locks.values(), *self._elections.values()]:
            for place in [*queue.holders, *queue.waiting]:
                if place.session == identity:
                    self._end(queue, place, how)
        leased = [key for key, pair in self._keys.items() if int(pair["lease"]) == identity]

        def remove(revision: int) -> None:
            for key in leased:
                self._remove(key, revision)

        self._apply(remove)

    # Locks and elections.

    def _end(self, queue: _Queue, place: _Place, how: str, note: str = "") -> None:
        place.ended, place.note = how, note
        queue.holders = [one for one in queue.holders if one is not place]
        queue.waiting = [one for one in queue.waiting if one is not place]
        if place.token:
            self._apply(lambda revision: self._remove(_guard_key(place), revision))

    def _revoke(self, queue: _Queue, cause: str, reason: str) -> None:
        for place in list(queue.holders):
            self._end(queue, place, cause, reason)
        self._serve_queues()

    def _serve_queues(self) -> None:
        """Grant what is free, in the order of the requests."""
        for name, queue in [*self._locks.items(), *self._elections.items()]:
            is_election = self._elections.get(name) is queue
            if is_election:
                queue.waiting.sort(key=lambda place: (-place.request["priority"], -place.request["rank"]))
            for place in [one for one in queue.waiting if not one.request.get("ineligible")]:
                if not _fits(queue, place):
                    break
                queue.waiting = [one for one in queue.waiting if one is not place]
                queue.holders.append(place)
                if is_election:
                    queue.epoch += 1
                    place.epoch, place.value = queue.epoch, str(place.request.get("value", ""))
                place.token = self._revision + 1
                self._apply(functools.partial(self._write, _guard_key(place), "", 0))
        self._notify()

    def _join(self, request: Message, owner: str, wanted: list[tuple[_Queue, Message]]) -> list[_Place]:
        """Start or continue an acquisition, and return its places."""
        session = request["session_id"]
        if session not in self._sessions:
            raise Refusal(5, "the session has ended", "SESSION_GONE")

        key = (session, request["acquisition_id"])
        if key not in self._acquisitions:
            self._acquisitions[key] = [
                (queue, _Place(session, owner, {**request, **spec})) for queue, spec in wanted
            ]
            for queue, place in self._acquisitions[key]:
                queue.waiting.append(place)
            self._serve_queues()

        places = [place for _, place in self._acquisitions[key]]
        if not places or any(place.ended for place in places):
            raise Refusal(9, "the acquisition has ended", "ACQUISITION_ENDED")
        return places

    async def _v1_locks_acquire(self, request: Message) -> Message:
        wanted = [(self._locks.setdefault(spec["name"], _Queue()), spec) for spec in request["locks"]]
        places = self._join(request, request["owner_id"], wanted)
        blocked = [spec["name"] for (_, spec), place in zip(wanted, places, strict=False) if not place.token]
        if not blocked:
            grants = [{"name": place.request["name"], **_grant(place)} for place in places]
            return {"outcome": "GRANTED", "grants": grants}

        if not request["keep_place"]:
            self._end_acquisition(request["session_id"], request["acquisition_id"])
        obstacle = {"name": blocked[0], "holders": _listed(self._locks[blocked[0]].holders)}
        return {"outcome": "QUEUED" if request["keep_place"] else "BUSY", "obstacle": obstacle}

    async def _v1_locks_release(self, request: Message) -> Message:
        self._end_acquisition(request["session_id"], request["acquisition_id"])
        return {"outcome": "RELEASED"}

    async def _v1_locks_inspect(self, request: Message) -> Message:
        queue = self._locks.get(request["name"], _Queue())
        summary = {"capacity": queue.holders[0].request.get("capacity", 0)} if queue.holders else {}
        return {"lock": summary, "holders": _listed(queue.holders), "waiters": _listed(queue.waiting)}

    async def _v1_locks_check_token(self, request: Message) -> Message:
        tokens = [place.token for place in self._locks.get(request["name"], _Queue()).holders]
        return {"current": request["token"] in tokens, "floor": min(tokens, default=self._revision + 1)}

    async def _v1_elections_stand(self, request: Message) -> Message:
        queue = self._elections.setdefault(request["name"], _Queue())
        (place,) = self._join(request, request["candidate_id"], [(queue, {})])
        state = {"outcome": "LEADING", **_grant(place)} if place.token else {"outcome": "QUEUED"}
        return {**state, "term": _term(queue.holders[0]) if queue.holders else {}}

    async def _v1_elections_update_candidate(self, request: Message) -> Message:
        if "stopping_token" in request:
            return {"outcome": "LEADING"}

        for place in self._elections[request["name"]].waiting:
            if (place.session, place.owner) != (request["session_id"], request["candidate_id"]):
                continue
            if request["seq"] <= place.request.get("seq", 0):
                return {"outcome": "SUPERSEDED"}

            place.request.update(request)
            self._serve_queues()
            return {"outcome": "UPDATED"}
        return {"outcome": "NOT_STANDING"}

    async def _v1_elections_leader(self, request: Message) -> Message:
        queue = self._elections.get(request["name"], _Queue())
        term = _term(queue.holders[0]) if queue.holders else {}
        return {"vacant": not queue.holders, "term": term, "candidates": _listed(queue.waiting)}

    async def _v1_elections_proclaim(self, request: Message) -> Message:
        for place in self._elections[request["name"]].holders:
            if place.token == int(request["token"]):
                place.value = str(request.get("value", ""))
                return {"outcome": "PROCLAIMED"}
        return {"outcome": "NOT_CURRENT"}

    async def _v1_elections_resign(self, request: Message) -> Message:
        queue = self._elections[request["name"]]
        for place in list(queue.holders):
            if place.token == int(request["token"]):
                self._end_acquisition(place.session, place.request["acquisition_id"])
                return {"outcome": "RESIGNED"}
        return {"outcome": "NOT_CURRENT"}

    async def _v1_elections_observe(self, request: Message) -> AsyncGenerator[Message]:
        queue = self._elections.setdefault(request["name"], _Queue())

        async def follow() -> AsyncGenerator[Message]:
            told: _Place | None = None
            is_first = True
            while True:
                leader = queue.holders[0] if queue.holders else None
                if leader is not told or is_first:
                    if told is not None:
                        yield {"ended": _term(told)}
                    yield {"started": _term(leader)} if leader else {"vacant": {"epoch": str(queue.epoch)}}
                    told, is_first = leader, False
                    continue
                await self._changed.wait()

        return follow()


def _fits(queue: _Queue, place: _Place) -> bool:
    """Return whether a request can be granted beside the holders."""
    mode = place.request.get("mode", "LOCK_MODE_EXCLUSIVE")
    if mode == "LOCK_MODE_PERMITS":
        used = sum(int(holder.request.get("permits", 1)) for holder in queue.holders)
        return used + int(place.request["permits"]) <= int(place.request["capacity"])
    is_shared = mode == "LOCK_MODE_SHARED"
    return not queue.holders or (
        is_shared and all(holder.request.get("mode") == mode for holder in queue.holders)
    )


def _state(places: list[_Place]) -> Message:
    """Return the entry of a report for the places of one acquisition."""
    for place in places:
        if place.ended:
            return {"state": "REVOKED", "revocation": {"cause": place.ended, "reason": place.note}}
    if not all(place.token for place in places):
        return {"state": "WAITING"}

    asked = next((place.release_requested for place in places if place.release_requested), None)
    return {"state": "GRANTED", "token": places[0].token, "release_requested": asked}


def _listed(places: list[_Place]) -> list[Message]:
    return [{**place.request, "id": place.owner, "token": place.token} for place in places]


def _guard_key(place: _Place) -> bytes:
    return f"/_tenure/fake/{place.session}/{place.owner}/{place.token}".encode()


def _grant(place: _Place) -> Message:
    key = b64encode(_guard_key(place)).decode()
    compare = {"target": "CREATE", "key": key, "create_revision": str(place.token)}
    guard = {"compare": compare, "text": f"{_guard_key(place).decode()}={place.token}"}
    return {"token": str(place.token), "guard": guard}


def _term(place: _Place) -> Message:
    return {
        "epoch": str(place.epoch),
        "token": str(place.token),
        "leader": {"id": place.owner},
        "value": place.value,
    }
