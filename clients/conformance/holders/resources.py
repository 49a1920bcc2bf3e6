"""A lock or an election as an operator sees it, and the operator's actions."""

from dataclasses import dataclass

from .api import Message
from .history import Event, History, assume, now
from .members import Cluster

#: Each way to take a grant away, with a mode to which it applies.
REVOCATIONS = {
    "break": ("break", "exclusive"),
    "break-shared": ("break", "shared"),
    "kill": ("kill", "exclusive"),
    "kill-leader": ("kill", "term"),
    "depose": ("depose", "term"),
    "transfer": ("transfer", "term"),
    "preempt": ("preempt", "term"),
}
#: The candidate id to which transfers hand over.
SUCCESSOR = "successor"
#: The share of a TTL or delay that is certain despite clock drift.
CERTAIN = 0.95


@dataclass(frozen=True)
class Entry:
    """A holder or, if `token` is 0, a waiter."""

    session: str
    owner: str
    token: int
    labels: dict[str, str]
    asked: bool

    @staticmethod
    def parse(message: Message) -> Entry:
        owner = message.get("owner_id") or message["id"]
        token = int(message.get("token", 0))
        return Entry(
            message["session_id"], owner, token, message.get("labels", {}), "release_requested" in message
        )

    def identity(self) -> Message:
        return {"token": self.token, "session_id": self.session, "owner_id": self.owner}


@dataclass(frozen=True)
class Resource:
    cluster: Cluster
    history: History
    name: str
    #: The mode in which jobs request it; `term` makes it an election.
    mode: str

    def exclusively(self) -> Resource:
        return Resource(self.cluster, self.history, self.name, "exclusive") if self.mode == "shared" else self

    async def call(self, method: str, **request: object) -> Message:
        self.history.note("call", f"{method} {request}")
        response = await self.cluster.call(method, name=self.name, **request)
        self.history.note("response", str({**response, "header": response["header"].get("revision")})[:200])
        return response

    async def entries(self) -> list[Entry]:
        """Return the holders, then the waiters in order."""
        if self.mode != "term":
            lock = await self.cluster.call("locks/inspect", name=self.name)
            return [Entry.parse(one) for one in lock.get("holders", []) + lock.get("waiters", [])]

        election = await self.cluster.call("elections/leader", name=self.name, detail=True)
        candidates = election.get("candidates", [])
        if not election.get("vacant"):
            candidates.insert(0, {**election["term"]["leader"], "token": election["term"]["token"]})
        return [Entry.parse(one) for one in candidates]

    async def request_release(self, holder: Entry) -> None:
        await self.call("locks/request-release", reason="test", **holder.identity())

    async def set_capacity(self, capacity: int) -> None:
        response = await self.call("locks/policy", set={"capacity": capacity})
        revision = int(response["header"]["revision"])
        self.history.events.append(Event(now(), "", "capacity", revision, text=str(capacity)))

    async def revoke(
        self, action: str, holder: Entry, skip_delay: bool = False, delay: int = 0, deadline_s: int = 1
    ) -> None:
        """Start a revocation. A transfer takes effect after `deadline_s`, and a preemption after a second."""
        if action == "break":
            delay_end = now() + delay * CERTAIN
            response = await self.call("locks/break", skip_delay=skip_delay, **holder.identity())
            if delay and response.get("broken") and not skip_delay:
                revision = int(response["header"]["revision"])
                self.history.events.append(Event(now(), "", "delay", revision, delay_end, self.name))
        elif action == "kill":
            self.history.note("call", f"sessions/kill {holder}")
            await self.cluster.call("sessions/kill", session=holder.session, skip_delay=skip_delay)
        elif action == "depose":
            await self.call("elections/depose", token=holder.token, skip_delay=skip_delay)
        elif action == "transfer":
            transfer = {"transfer_id": str(holder.token), "to_candidate_id": SUCCESSOR, "force": True}
            response = await self.call(
                "elections/transfer", skip_delay=skip_delay, deadline_s=deadline_s, **transfer
            )
            assume(response.get("reason") != "TARGET_UNHEARD", "the successor did not answer in time")
        else:
            await self.call("elections/policy", set={"preemption": "GRACEFUL", "preemption_grace_s": 1})
