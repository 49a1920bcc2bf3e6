#!/usr/bin/env python3
"""A holder of locks for the test that the guard protects data (server/tests/faults/fencing).

    TENURE_HOLDERS=clients/conformance/holder.py cargo test -p tenured --test faults fencing

It adds elements to sets under locks. It does not look whether it still holds them, because that is
the purpose of the guard.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
import threading
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "python" / "src"))

from tenure import Error, OutcomeUnknown, Stale
from tenure.aio import Client

SETS = 3
TTL = 2
#: Maximum seconds between reading and writing a set.
THOUGHT_MAX = 0.06


async def add(db: Client, journal: int, element: str, guarded: bool) -> None:
    """Add an element to a set."""
    number = random.randrange(SETS)
    key = f"set {number}"
    held = await db.lock(key, wait=20).acquire()
    try:
        found = await db.kv.get(key)
        before = found.text if found else ""

        def note(what: str, revision: int = 0) -> None:
            # In a single write, so that a killed holder leaves no partial line.
            os.write(journal, f"{what} {number} {element} {held.token} {revision}\n".encode())

        note("Holds")
        await asyncio.sleep(random.random() * THOUGHT_MAX)
        kv = held.kv if guarded else db.kv
        try:
            note("Wrote", await kv.put(key, f"{before} {element}"))
        except Stale:
            note("Refused")
        except OutcomeUnknown:
            note("Unsure")
    finally:
        await held.release()


async def main() -> None:
    """Hold locks until the standard input ends."""
    number, life, seed, guarded, path, *endpoints = os.environ["TENURE_HOLDER"].split(" ")
    random.seed(f"{seed} {number} {life}")
    random.shuffle(endpoints)
    journal = os.open(path, os.O_WRONLY | os.O_APPEND)
    over = threading.Event()

    def wait_for_end() -> None:
        sys.stdin.buffer.read()
        over.set()

    threading.Thread(target=wait_for_end, daemon=True).start()
    db, made = Client(",".join(endpoints), ttl=TTL, timeout=5), 0
    while not over.is_set():
        made += 1
        try:
            await add(db, journal, f"{number}.{life}-{made}", guarded == "true")
        except Error:
            await asyncio.sleep(0.02)


if __name__ == "__main__":
    asyncio.run(main())
