"""The rows of the table. Each must have the same result with every driver."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from holders.api import Message
from holders.deployment import USER, Deployment
from holders.drivers import Client
from holders.episode import LONG_TTL, Episode, Setup
from holders.history import now, require
from holders.scheduled import Outage
from holders.waiting import attempts

from .application import Application, Candidacy

TTL = 8
RARE_RENEWALS_TTL = 600
#: Seconds for which a fault lasts: longer than a TTL, a call's timeout and the interval of the start limit.
FAULT_SECONDS = 3 * TTL


class Cell(Episode):
    """One row with one driver, in an election of its own."""

    cluster: Deployment

    def __init__(self, setup: Setup, cluster: Deployment, row: str, kind: str, outage: Outage) -> None:
        super().__init__(setup, cluster, kind)
        self.row = row
        self.kind = kind
        self.outage = outage
        self.is_prepared = asyncio.Event()
        self.applications: list[Application] = []

    async def stand(self, ttl: int = TTL, **options: Any) -> Application:
        return self.stand_with(await self.client(self.kind, ttl), **options)

    def stand_with(self, client: Client, **options: Any) -> Application:
        self.applications.append(Application(client, Candidacy(self.name, **options), self.setup.home))
        return self.applications[-1]

    async def call(self, method: str, **request: object) -> Message:
        return await self.cluster.call(f"elections/{method}", name=self.name, **request)

    async def outage_begins(self) -> None:
        self.is_prepared.set()
        await self.outage.started.wait()
        self.history.note("fault", "all members are down")

    async def led_by(self, *applications: Application) -> Application:
        """Wait until one of these has worked for `TTL`, in the term that the server calls current."""
        async for _ in attempts("no-leader", "no expected candidate became a working leader"):
            for one in applications:
                require(not one.supervisor.done(), "gave-up", f"{one.id} no longer stands")

            election = await self.call("leader")
            token = 0 if election.get("vacant") else int(election["term"]["token"])
            terms = [(one, one.working_term()) for one in applications]
            leaders = {term.token: one for one, term in terms if term and term.time < now() - TTL}
            if token in leaders:
                break
        return leaders[token]

    async def problem_codes(self) -> set[str]:
        problems = (await self.cluster.call("problems/list")).get("problems", [])
        return {one["code"] for one in problems if one.get("name") == self.name}

    async def failed_terms(self) -> int:
        """Count the ended terms in which work has run, all of which must be recorded as failed."""
        terms = (await self.call("history")).get("terms", [])
        tokens = {event.token for event in self.history.events if event.kind == "enter"}
        ended = [term for term in terms if "end" in term and int(term["token"]) in tokens]

        for term in ended:
            require(term.get("failed"), "wrong-result", f"epoch {term['epoch']} is not recorded as failed")
        return len(ended)

    async def close(self) -> None:
        self.is_prepared.set()
        for application in self.applications:
            application.supervisor.cancel()
        await super().close()


async def start_in_outage(cell: Cell) -> None:
    await cell.outage_begins()
    candidate = await cell.stand()

    await cell.outage.ended.wait()
    await cell.led_by(candidate)


async def long_outage(cell: Cell) -> None:
    """Both the leader and its standby outlast the outage, and the lost term is no failure."""
    candidates = [await cell.stand(), await cell.stand()]
    await cell.led_by(*candidates)

    await cell.outage_begins()
    await cell.outage.ended.wait()
    leader = await cell.led_by(*candidates)
    terms = (await cell.call("history"))["terms"]
    require(not any(term.get("failed") for term in terms), "wrong-result", "a lost term counts as failed")

    leader.supervisor.cancel()
    leader.client.close()
    candidates.remove(leader)
    await cell.led_by(*candidates)


async def late_permission(cell: Cell) -> None:
    cell.name = cell.name.removeprefix(cell.cluster.prefix)
    candidate = await cell.stand()
    await asyncio.sleep(FAULT_SECONDS)
    require(not candidate.working_term(), "wrong-result", "the candidate leads without a permission")

    async for _ in attempts("never-told", "the refused candidate is no problem", interval=2):
        if "election-vacant" in await cell.problem_codes():
            break

    await cell.cluster.operate("grant", USER, "election", cell.name)
    await cell.led_by(candidate)
    async for _ in attempts("false-alarm", "the problem outlasts the vacancy"):
        if not await cell.problem_codes():
            break


async def failing_work(seconds: int, codes: set[str], cell: Cell) -> None:
    """Two candidates whose work fails cause one of these problems, and make way for a sound one."""
    for _ in range(2):
        await cell.stand(LONG_TTL, fails_after=seconds)

    async for _ in attempts("stuck", "fewer than three terms were given up", interval=1):
        if await cell.failed_terms() >= 3:
            break
    async for _ in attempts("never-told", f"the election has none of {sorted(codes)}", interval=2):
        if codes & await cell.problem_codes():
            break

    await cell.led_by(await cell.stand(LONG_TTL))


async def retried_failures(cell: Cell) -> None:
    """A loop that is told to outlast its work's failure records each one, and stands again."""
    application = await cell.stand(LONG_TTL, fails_after=3, retry_failed=True)

    async for _ in attempts("stuck", "fewer than three terms were given up", interval=1):
        require(not application.supervisor.done(), "gave-up", "the loop has ended")
        if await cell.failed_terms() >= 3:
            break


async def declines_without_quorum(cell: Cell) -> None:
    """A library's loop with a final-rank function does not lead alone, and says that it stands again."""
    async for _ in attempts("stuck", "the candidate never stood"):
        election = await cell.call("leader", detail=True)
        require(election.get("vacant"), "wrong-result", "a final rank was elected without a quorum")
        if candidates := election.get("candidates", []):
            break
    require(candidates[0].get("stands_again"), "wrong-result", "the loop does not declare that it returns")


async def quorum(cell: Cell) -> None:
    """A lone candidate waits, and in each vacancy the greatest final rank beats the priority."""
    clients = [await cell.client(cell.kind, LONG_TTL) for _ in range(2)]
    policy = {"replicas": {"ids": [client.name for client in clients]}}
    if cell.kind == "cli":
        await cell.call("policy", set=policy)
    behind = cell.stand_with(clients[0], priority=10, final_rank=5)
    if cell.kind != "cli":
        await declines_without_quorum(cell)
        await cell.call("policy", set=policy)

    async for _ in attempts("stuck", "the lone candidate never reported its final rank"):
        election = await cell.call("leader", detail=True)
        require(election.get("vacant"), "wrong-result", "a lone candidate was elected")
        if any("report" in one for one in election.get("candidates", [])):
            break
    require(election.get("pause") == "QUORUM", "wrong-result", f"expected the pause QUORUM, got {election}")

    ahead = cell.stand_with(clients[1], final_rank=9)
    await cell.led_by(ahead)
    await cell.call("depose", token=(await cell.call("leader"))["term"]["token"])
    await cell.led_by(ahead)

    require(not cell.history.of(behind.id, "enter"), "wrong-result", "the priority beat the final rank")
    ended = set(range(int((await cell.call("leader"))["term"]["epoch"])))
    for one in (behind, ahead):
        epochs = one.ended_epochs()
        require(epochs == ended, "wrong-result", f"{one.id} got the ended epochs {epochs}, not {ended}")


async def questions(final_rank: int, cell: Cell) -> None:
    """A leader and a waiting candidate answer a transfer long before their next renewal."""
    clients = [await cell.client(cell.kind, RARE_RENEWALS_TTL) for _ in range(2)]
    if final_rank:
        await cell.call("policy", set={"replicas": {"ids": [client.name for client in clients]}})
    for client in clients:
        cell.stand_with(client, final_rank=final_rank)

    async for _ in attempts("stuck", "the candidates never stood"):
        election = await cell.call("leader", detail=True)
        if not election.get("vacant") and election.get("candidates"):
            break
    event = await cell.call("transfer", transfer_id="t", deadline_s=16, confirmed=True)
    require(event.get("phase") == "REQUESTED", "wrong-result", f"the transfer has not begun: {event}")


async def decline(cell: Cell) -> None:
    """The reason for which a candidate declines reaches the server."""
    client = await cell.client(cell.kind, LONG_TTL)
    await cell.call("policy", set={"replicas": {"ids": [client.name]}})
    cell.stand_with(client, final_rank=-1)

    async for _ in attempts("stuck", "the reason never arrived"):
        candidates = (await cell.call("leader", detail=True)).get("candidates", [])
        if [one.get("ineligible_reason") for one in candidates] == ["declines: no data"]:
            break


ROWS: dict[str, Callable[[Cell], Awaitable[None]]] = {
    "start-in-outage": start_in_outage,
    "long-outage": long_outage,
    "late-permission": late_permission,
    # These candidates can reach the start limit, which leaves the election vacant.
    "fails-at-once": partial(failing_work, 0, {"election-unstable", "election-vacant"}),
    "fails-later": partial(failing_work, 3, {"election-unstable"}),
    "retried-failures": retried_failures,
    "quorum": quorum,
    "questions": partial(questions, 0),
    "ranked-questions": partial(questions, 5),
    "decline": decline,
}
#: In these, all members are killed once every cell is prepared.
OUTAGE_ROWS = ("start-in-outage", "long-outage")
#: In these, the candidates log in as a user who may use one prefix.
USER_ROWS = ("late-permission", "quorum")
