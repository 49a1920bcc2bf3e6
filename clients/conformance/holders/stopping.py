"""Directed episodes in which a leader is asked to stop, and takes its time."""

from functools import partial

from .drivers import LibraryClient
from .episode import LONG_TTL, Episode, Script
from .history import require
from .resources import SUCCESSOR
from .waiting import HARD_LIMIT, attempts


async def slow_stop(cause: str, kind: str, episode: Episode) -> None:
    """The leader hears the request and keeps its term, and the server learns that it is stopping."""
    resource = episode.resource("term")
    client = await episode.client(kind, LONG_TTL, timeout=4 * episode.attempt)
    leader = await episode.hold(resource, client, deaf=cause == "transfer", linger=2 * HARD_LIMIT)
    successor = await episode.enqueue(resource, candidate=SUCCESSOR)

    if cause == "close":
        client.close()
    elif cause == "shutdown":
        assert isinstance(client, LibraryClient)
        client.shut_down(LONG_TTL)
    else:
        transfer = {"transfer_id": "t", "to_candidate_id": SUCCESSOR, "deadline_s": LONG_TTL}
        await resource.call("elections/transfer", **transfer)
    await leader.reaches("asked" if cause == "heard-transfer" else "lost", rule="never-told")

    async for _ in attempts("never-told", f"the server never learnt that {leader.id} is stopping"):
        election = await episode.cluster.call("elections/leader", name=resource.name)
        require(not successor.saw("enter"), "closed-early", f"{leader.id} lost its term before it returned")
        if election["term"].get("stopping"):
            break
    if cause == "heard-transfer":
        require(leader.is_running(), "closed-early", f"{leader.id} listens for handovers, but was stopped")

    leader.order("finish")
    await successor.running()


def scripts(kind: str) -> dict[str, Script]:
    causes = () if kind == "cli" else ("transfer", "heard-transfer", "close", "shutdown")
    return {f"{kind}/stop-{cause}": partial(slow_stop, cause, kind) for cause in causes}
