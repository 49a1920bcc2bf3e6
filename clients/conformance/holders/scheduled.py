"""Plays a random episode: reach a phase, inject a fault, act, heal, and compare the states."""

import asyncio
import dataclasses

from .drivers import Client, Job
from .episode import Episode
from .history import Request, assume, require
from .members import MEMBER_FAULTS
from .proxy import LINK_FAULTS
from .resources import SUCCESSOR, Entry
from .schedule import ACTIONS, Plan

CALL_TIMEOUT = 2
TTLS = {"below-timeout": (3, 6), "below-ttl": (5, 6), "above-ttl": (3, 4)}
FAULT_SECONDS = {"below-timeout": 0.7, "below-ttl": 2.5, "above-ttl": 5.0}


class Outage:
    """Synchronizes a member's fault or a full quota with the episodes that share it."""

    def __init__(self) -> None:
        self.started = asyncio.Event()
        self.ended = asyncio.Event()


class Play:
    """The subject is the job that meets the fault. A blocker may precede it, and a rival follows it."""

    client: Client
    subject: Job

    def __init__(self, episode: Episode, plan: Plan, outage: Outage) -> None:
        self.episode = episode
        self.plan = plan
        self.outage = outage
        self.ready = asyncio.Event()
        self.is_unread = False
        self.has_acted = False
        self.blocker: Job | None = None

        # Drawn in advance, so that timing does not change them.
        random = episode.random
        self.ttl = random.randint(*TTLS[plan.duration])
        self.actions = [plan.action, *random.sample(ACTIONS[plan.mode], random.randint(0, 1))]
        self.skip_delay = random.random() < 0.1
        self.pause = random.uniform(0, FAULT_SECONDS[plan.duration] / 4)
        self.resource = episode.resource("exclusive" if plan.mode == "two-locks" else plan.mode)
        # The subject's write falls before, into or after the fault. Its rival writes at once.
        writes = plan.mode in ("exclusive", "two-locks", "term") and plan.phase != "converting"
        self.rival_write_after = 0 if writes else None
        self.request = Request(
            (episode.name, f"{episode.name}-second") if plan.mode == "two-locks" else (episode.name,),
            self.resource.mode,
            delay=0 if plan.mode == "term" else random.choice((0, 0, 2)),
            linger=random.choice((0, 0.5, 3)),
            write_after=random.uniform(0, 1 + FAULT_SECONDS[plan.duration]) if writes else None,
            scoped=plan.driver == "rust"
            and plan.phase not in ("asked", "converting")
            and random.random() < 0.5,
        )

    async def run(self) -> None:
        self.episode.history.note("plan", f"{' '.join(self.plan)}: {self.actions}, {self.request}")
        try:
            await self.prepare()
            before = await self.resource.entries()
        finally:
            self.ready.set()
        await self.inject()

        healing = asyncio.create_task(self.heal())
        try:
            await self.act()
            await healing
        finally:
            healing.cancel()

        await self.episode.agree()
        after = await self.resource.entries()
        kept = [entry for entry in before if entry in after and not entry.token]
        require(kept == [one for one in after if one in kept], "queue-order", f"{before} became {after}")

        assume(self.has_acted, "the action found no holder")
        fault = self.plan.fault
        assume(fault not in LINK_FAULTS or fault in self.client.link.confirmed, "the fault met no connection")

    async def prepare(self) -> None:
        episode = self.episode
        plan = self.plan
        self.client = await episode.client(plan.driver, self.ttl, CALL_TIMEOUT, plan.fault == "pause-driver")
        other = await episode.client(ttl=6)
        if plan.mode == "permits":
            await self.resource.set_capacity(3)
        if "preempt" in self.actions:
            # With a full quota, a policy can be changed but not created.
            await self.resource.call("elections/policy", set={"preemption_grace_s": 1})
        if plan.driver != "cli":
            await episode.hold(episode.resource("exclusive", "-bystander"), self.client)

        if plan.phase in ("requesting", "waiting", "unread"):
            self.blocker = await episode.hold(self.resource.exclusively(), other)
        if plan.phase != "requesting":
            self.subject = self.client.start(self.request)
            await (episode.listed(self.subject) if self.blocker else self.subject.running())
        if plan.phase == "unread":
            await self.withhold_grant()

        rival = self.resource.exclusively()
        if (plan.phase, plan.mode) == ("converting", "exclusive"):
            rival = dataclasses.replace(rival, mode="shared")
        priority = int("preempt" in self.actions)
        await episode.enqueue(
            rival, other, candidate=SUCCESSOR, priority=priority, write_after=self.rival_write_after
        )

        if plan.phase == "asked":
            await self.resource.request_release(await episode.listed(self.subject, granted=True))
            await self.subject.reaches("asked", rule="request-lost")

    async def withhold_grant(self) -> None:
        assert self.blocker
        await self.client.inject("hold-responses")
        entry = await self.episode.entry(self.subject)
        assume(entry and not entry.token, "the subject no longer waits")

        self.is_unread = True
        self.blocker.order("finish")
        await self.episode.listed(self.subject, granted=True)

    async def inject(self) -> None:
        """Start the fault, and the step that it is to meet."""
        await self.outage.started.wait()
        if self.plan.fault in MEMBER_FAULTS:
            self.episode.history.note("fault", f"{self.plan.fault} {self.episode.cluster.faulty}")
        elif self.plan.fault in LINK_FAULTS:
            await self.client.inject(self.plan.fault)

        if self.plan.phase == "requesting":
            self.subject = self.client.start(self.request)
        elif self.plan.phase == "releasing":
            self.subject.order("finish")
        elif self.plan.phase == "converting":
            for order in ("downgrade", "upgrade") * 2:
                self.subject.order(order)

        if self.plan.fault == "pause-driver":
            await self.client.inject(self.plan.fault)

    async def heal(self) -> None:
        if self.plan.fault in MEMBER_FAULTS:
            await self.outage.ended.wait()
        else:
            await asyncio.sleep(FAULT_SECONDS[self.plan.duration])

        if self.is_unread:
            self.episode.history.note("unread", job=self.subject.id)
        self.client.heal()

    async def act(self) -> None:
        for action in self.actions:
            await asyncio.sleep(self.pause)
            if action in ("finish", "cancel"):
                self.subject.order(action)
            elif action == "reduce-capacity":
                await self.resource.set_capacity(1)
            elif not (target := await self.target(action)):
                continue
            elif action == "request-release":
                await self.resource.request_release(target)
            else:
                # Skipping would also end a delay that an earlier action has started.
                skip_delay = self.skip_delay and len(self.actions) == 1 and action != "preempt"
                await self.episode.revoke(self.resource, action, target, skip_delay)
            self.has_acted |= action == self.plan.action

    async def target(self, action: str) -> Entry | None:
        """Return the subject if the action applies to it, or else a holder."""
        entries = [entry for entry in await self.resource.entries() if entry.token or action == "kill"]
        return max(entries, key=lambda entry: self.episode.job_of(entry) is self.subject, default=None)
