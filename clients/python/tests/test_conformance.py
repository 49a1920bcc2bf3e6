"""Replays the cases of clients/conformance."""

import asyncio
import functools
import os
import secrets
import subprocess
import sys
import time

import pytest
from support import eventually, shared

from tenure import Busy, Lost, Stale
from tenure.aio import Client
from tenure.testing import FakeServer

CASES = shared("cases.json")


class Player:
    """Does the steps of one case."""

    def __init__(self, ttl, endpoints, faults):
        self.ttl, self.endpoints, self.faults, self.run = ttl, endpoints, faults, secrets.token_hex(4)
        self.clients, self.held, self.waiting, self.bodies = {}, {}, {}, {}
        self.tokens, self.resolvers, self.instances, self.blamed = {}, {}, {}, time.monotonic()
        self.is_passing = False
        self.ranks = {}

    async def play(self, step):
        words = {name: value for name, value in step.items() if name not in ("do", "client")}
        name = step.get("client", "")
        if name and name not in self.clients:
            self.clients[name] = Client(self.endpoints, ttl=self.ttl)
        await getattr(self, step["do"].replace(" ", "_"))(name, **words)

    def _name(self, name):
        return f"{self.run}/{name}"

    def _take(self, client, held, shared=False):
        self.held[client] = held
        for name, token in held.tokens.items():
            assert shared or token > self.tokens.get(name, 0), "tokens grow"
            self.tokens[name] = token

    async def acquire(self, client, expect, lock="", locks=(), shared=False, **options):
        names = [self._name(name) for name in locks or [lock]]
        try:
            held = await self.clients[client].lock(names, shared=shared, **options).acquire()
        except Busy:
            assert expect == "busy"
            return
        assert expect == "held"
        self._take(client, held, shared)

    async def begin_to_wait(self, client, lock):
        self.waiting[client] = asyncio.ensure_future(self.clients[client].lock(self._name(lock)).acquire())
        await self._ask("queued", self._name(lock), str(len(self.waiting)))

    async def granted(self, client, within):
        self._take(client, await asyncio.wait_for(self.waiting[client], within))

    async def write(self, client, expect, guard=""):
        kv = self.clients[client].kv.guarded(self.held[guard].guard) if guard else self.held[client].kv
        try:
            await kv.put(self._name("written"), client)
        except Stale:
            assert expect == "stale"
        else:
            assert expect == "written"

    async def check(self, client, expect):
        try:
            self.held[client].check()
        except Lost:
            assert expect == "lost"
        else:
            assert expect == "held"

    async def lost(self, client, within, because=""):
        left = within - (time.monotonic() - self.blamed)
        assert because in await asyncio.wait_for(self.held[client].lost(), left)

    async def release(self, client):
        await self.held[client].release()

    async def fault(self, _client, words):
        words = [self._name(word[1:]) if word.startswith("$") else word for word in words]
        self.blamed = time.monotonic()
        await self._ask(*words)

    async def _ask(self, *words):
        await asyncio.get_running_loop().run_in_executor(None, self.faults, *words)

    async def lead(self, client, election, value, expect):
        assert expect == "leading"
        candidacy = self.clients[client].election(self._name(election)).lead(value)
        self.held[client] = await candidacy.stand()

    async def begin_to_stand(self, client, election, value, rank=None):
        self.ranks[client] = rank
        function = 0 if rank is None else functools.partial(self._read_rank, client)
        candidacy = self.clients[client].election(self._name(election)).lead(value, rank=function)
        self.waiting[client] = asyncio.ensure_future(candidacy.stand())
        await self._ask("stands", self._name(election))

    async def set_rank(self, client, rank):
        self.ranks[client] = rank

    def _read_rank(self, client):
        eventually(lambda: self.ranks[client] != "hangs")
        if self.ranks[client] == "fails":
            raise OSError("the rank is unknown")
        return None if self.ranks[client] == "declines" else self.ranks[client]

    async def elected(self, client, within):
        self.held[client] = await asyncio.wait_for(self.waiting[client], within)

    async def resign(self, client):
        await self.held[client].resign()

    async def leader(self, client, election, expect):
        leader = await self.clients[client].election(self._name(election)).leader()
        assert (leader.value if leader else "") == expect

    async def register(self, client, service, check=""):
        instance = self.clients[client].register(self._name(service), port=80)
        if check:
            await self.set_check(client, check)
            instance.check(lambda: self.is_passing, every=0.1)
        self.instances[client] = await instance.register()

    async def set_check(self, _client, check):
        self.is_passing = check == "passes"

    async def deregister(self, client):
        await self.instances[client].deregister()

    async def found(self, client, service, count, within):
        if client not in self.resolvers:
            self.resolvers[client] = await self.clients[client].resolve(self._name(service))
        end = time.monotonic() + within
        while len(self.resolvers[client].all) != count:
            assert time.monotonic() < end, self.resolvers[client].all
            await asyncio.sleep(0.01)


async def replay(case, endpoints, faults):
    player = Player(case.get("ttl", 15), endpoints, faults)
    for step in case["steps"]:
        await player.play(step)
    for resolver in player.resolvers.values():
        resolver.close()
    for client in player.clients.values():
        await client.close()


@pytest.mark.parametrize("case", CASES, ids=[case["name"] for case in CASES])
def test_case(endpoints, case):
    def faults(*words):
        subprocess.run([sys.executable, os.environ["TENURE_FAULTS"], *words], check=True)

    try:
        asyncio.run(replay(case, endpoints, faults))
    finally:
        # The next case needs all members, however this one ended.
        faults("thaw", "all")
        faults("start", "all")


def needs_members(case):
    return any(step["do"] == "fault" and step["words"][0] != "break" for step in case["steps"])


ALONE = [case for case in CASES if not needs_members(case)]


@pytest.mark.parametrize("case", ALONE, ids=[case["name"] for case in ALONE])
def test_fake_server_passes_conformance_case(case):
    with FakeServer() as server:

        def faults(verb, name, *words):
            if verb == "break":
                server.break_lock(name, *words)
            queues = server._locks if verb == "queued" else server._elections
            while verb != "break" and len(queues[name].waiting) < int((words or ["1"])[0]):
                time.sleep(0.01)

        asyncio.run(replay(case, server.endpoint, faults))
