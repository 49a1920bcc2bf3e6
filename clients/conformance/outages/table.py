"""The rows of the table. Each runs with all libraries at once, which must have the same result."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from holders.history import now, require
from launcher import free_ports

from .stage import TTL, Application, Stage, eventually

#: Seconds for which all endpoints must lead to a wrong cluster before loops end.
STRANDED_AFTER = 60
#: Least seconds between two searches for a second cluster.
SEARCH_INTERVAL = 30
#: A TTL that no row outlasts.
ENDLESS_TTL = 600


async def all_find(applications: list[Application], service: str, count: int) -> None:
    counts = await asyncio.gather(*(one.resolve(service) for one in applications))
    for one, found in zip(applications, counts, strict=True):
        require(found == count, "wrong-result", f"{one.name} finds {found} instances instead of {count}")


async def all_work(stage: Stage, applications: list[Application], since: float = 0) -> None:
    """Wait until each application has begun a term, and all are registered."""
    for one in applications:
        await one.sees("enter", since)
    await stage.lists("web", len(applications))


async def start_working(stage: Stage, addresses: int, ttl: int = TTL) -> list[Application]:
    applications = stage.open(addresses, ttl)
    for one in applications:
        one.stand()
        one.send("register", service="web")
    await all_work(stage, applications)
    return applications


def none_leads(applications: list[Application], since: float) -> None:
    for one in applications:
        require(
            not one.saw("enter", since), "wrong-result", f"{one.name} leads in a cluster that it must refuse"
        )


async def all_end(applications: list[Application], since: float) -> None:
    """Wait until all loops and registrations have ended, which they must not do early or without a cause."""
    for one in applications:
        for kind in ("done", "ended"):
            event = await one.sees(kind)
            require(event.time >= since + STRANDED_AFTER, "gave-up", f"{one.name} has ended early")
            require("cluster" in event.text, "wrong-result", f"{one.name} has ended with {event.text}")
    none_leads(applications, since)


async def resolve_per_request(stage: Stage) -> None:
    """The last instances outlast an outage although every resolver is closed. Weight 0 gets no traffic."""
    await stage.start("a")
    await stage.register("web", "active")
    await stage.register("web", "standby", weight=0)
    applications = stage.open()
    await all_find(applications, "web", 1)

    stage.stop("a")
    for _ in range(5):
        await all_find(applications, "web", 1)
        await asyncio.sleep(1)


async def resolve_in_outage(stage: Stage) -> None:
    applications = stage.open()
    await all_find(applications, "web", 0)

    await stage.start("a")
    await stage.register("web", "active")
    for one in applications:
        for _ in range(200):
            if await one.resolve("web"):
                break
            await asyncio.sleep(0.25)
    await all_find(applications, "web", 1)


async def many_names(stage: Stage) -> None:
    await stage.start("a")
    applications = stage.open()
    for number in range(200):
        await all_find(applications, f"service-{number}", 0)

    def count_connections() -> int:
        sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        return sum(one[1].endswith(f":{stage.ports[0]:04X}") and one[3] == "01" for one in sockets)

    await eventually(lambda: count_connections() <= 70 * len(applications), "the watches leak connections")


async def recreated_server(stage: Stage) -> None:
    """Clients follow after one TTL, whatever the revision, and also back. Resolvers and observers go on."""
    await stage.start("a")
    applications = await start_working(stage, addresses=1)
    for one in applications:
        one.send("observe", election=one.name)
        await one.sees("leader")
    await asyncio.sleep(1)
    await all_find(applications, "web", len(applications))

    for former, name in ("ab", "ba"):
        stage.stop(former)
        started = await stage.start(name)
        if name == "b":
            await stage.run("lock", "unrelated", "--", "/bin/true")

        working = asyncio.create_task(all_work(stage, applications, started))
        while not working.done():
            counts = await asyncio.gather(*(one.resolve("web") for one in applications))
            require(all(counts), "wrong-result", f"a resolver has lost all instances: {counts}")
            await asyncio.wait([working], timeout=0.5)
        await working

        for one in applications:
            is_late = one.saw("enter", started)[0].time >= started + TTL
            require(is_late, "overlap", f"{one.name} leads before former holders have stopped")
            await one.sees("leader", started)
    require("misdirected-clients" not in stage.problems(), "false-alarm", "the clients have followed")


async def rehearsal(stage: Stage) -> None:
    """A rehearsal replaces nothing, so a silent endpoint keeps clients waiting. The member reports them."""
    await stage.start("a")
    applications = await start_working(stage, addresses=2)
    await stage.run("snapshot", "save", str(stage.home / "backup.db"))
    await stage.restore(stage.home / "backup.db", "b", "--rehearsal")

    stage.stop("a")
    started = await stage.start("b")
    await eventually(lambda: "misdirected-clients" in stage.problems(), "the waiting clients are no problem")
    none_leads(applications, started)

    stage.stop("b")
    await all_work(stage, applications, await stage.start("a"))


async def recovery(stage: Stage) -> None:
    """Clients follow a recovery at once, despite a silent endpoint. None moves to the replaced cluster."""
    await stage.start("a")
    followers = await start_working(stage, addresses=2, ttl=ENDLESS_TTL)
    stage.stop("a")
    stage.copy("a", "b")
    started = await stage.start("b", "--force-new-cluster")
    for one in followers:
        await one.sees("exit", started)
        await stage.run("break", one.name, f"--token={one.saw('enter')[0].token}", "--skip-delay")
    await all_work(stage, followers, started)

    # These learn of the replaced cluster only from a probe.
    newcomers = stage.open(addresses=2)
    for one in newcomers:
        one.stand()
        one.send("register", service="web")
        await one.sees("enter")
    await asyncio.sleep(3)

    stage.stop("b")
    started = await stage.start("a", at=(0, 1))
    await all_end(newcomers, started)
    for one in followers:
        await one.sees("ended")


async def bystander(stage: Stage) -> None:
    """A cluster that has served beside a client's own is never followed."""
    await stage.start("a")
    applications = stage.open(addresses=2)
    for one in applications:
        one.stand()
        await one.sees("enter")

    await stage.start("b", at=(1,))
    await asyncio.sleep(SEARCH_INTERVAL)
    for one in applications:
        one.send("register", service="web")
    await stage.lists("web", len(applications))
    await asyncio.sleep(3)

    stage.stop("a")
    stage.stop("b")
    await all_end(applications, await stage.start("b", at=(0, 1)))


async def shutdown_delay(serves_dns: bool, stage: Stage) -> None:
    await stage.start("a", *([f"--listen-dns=127.0.0.1:{free_ports(1)[0]}"] if serves_dns else []))
    applications = await start_working(stage, addresses=1)
    await asyncio.sleep(1)

    started = now()
    for one in applications:
        one.send("leave")
    await stage.lists("web", 0)
    for one in applications:
        waited = (await one.sees("left")).time - started
        is_right = waited >= 8 if serves_dns else 2 <= waited < 8
        require(is_right, "wrong-result", f"{one.name} has left after {waited:.1f} s")


async def epochs(stage: Stage) -> None:
    """Leaders know their epoch, and observers see each term and vacancy, also after an outage."""
    await stage.start("a")
    observers = stage.open()
    for one in observers:
        one.send("observe", election="db")

    async def all_see(epoch: int, since: float) -> None:
        def has_seen() -> bool:
            return all(
                [event.token for event in one.saw("leader", since)][-1:] == [epoch] for one in observers
            )

        await eventually(has_seen, f"an observer has not seen epoch {epoch}")

    await all_see(0, 0)
    stage.stop("a")
    await stage.start("a")
    for epoch, leader in enumerate(stage.open(ttl=ENDLESS_TTL), start=1):
        started = now()
        leader.stand("db")
        require(
            (await leader.sees("epoch")).token == epoch, "wrong-result", f"{leader.name} has a wrong epoch"
        )
        await all_see(epoch, started)

        leader.send("close")
        stage.applications.remove(leader)
        await all_see(0, started)


ROWS: dict[str, Callable[[Stage], Awaitable[None]]] = {
    "bystander": bystander,
    "recovery": recovery,
    "rehearsal": rehearsal,
    "recreated-server": recreated_server,
    "resolve-per-request": resolve_per_request,
    "resolve-in-outage": resolve_in_outage,
    "many-names": many_names,
    "shutdown-delay": partial(shutdown_delay, False),
    "shutdown-delay-dns": partial(shutdown_delay, True),
    "epochs": epochs,
}
