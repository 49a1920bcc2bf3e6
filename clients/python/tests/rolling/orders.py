"""A FastAPI application for the rolling restarts. It ends with the README's server."""

import asyncio
import os
import socket

import uvicorn
from fastapi import BackgroundTasks, FastAPI

import tenure.aio

SERVICE = os.environ["SERVICE"]
HOST = "127.0.0.1"
PORT = int(os.environ["PORT"])

app = FastAPI()


@app.post("/orders/{order}")
async def process(order: str) -> None:
    await asyncio.sleep(0.1)
    async with db.lock(f"{SERVICE}/orders/{order}") as held:
        await held.kv.put(f"{SERVICE}/done/{order}", "")


@app.post("/tasks/{order}", status_code=202)
async def process_later(order: str, tasks: BackgroundTasks) -> None:
    # Outlasts the open port.
    tasks.add_task(asyncio.sleep, 3)
    tasks.add_task(process, order)


db = tenure.aio.Client()


class Server(uvicorn.Server):
    async def main_loop(self) -> None:
        async with db.register(SERVICE, host=HOST, port=PORT) as instance:
            await super().main_loop()  # until SIGTERM; then also `stop()` your elections
            await instance.leave()  # returns once callers have noticed

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await super().shutdown(sockets)  # finishes requests, background tasks and `lifespan`
        await db.shutdown(5)


Server(uvicorn.Config(app, host=HOST, port=PORT, timeout_graceful_shutdown=15)).run()
