"""Registers a service with asyncio, and finds its instances."""

import asyncio

from tenure.aio import Client


async def main() -> None:
    """Register, look, and leave."""
    async with Client() as db, db.register("web", port=8080, labels={"version": "2"}) as me:
        web = await db.resolve("web")
        found = web.pick()
        assert found is not None
        print(f"send the next request to {found.host}:{found.port}")
        me.health("warning", "the disk is nearly full")
        web.close()


asyncio.run(main())
