"""Runs jobs with the Python library: `python_driver.py blocking|asyncio`."""

import asyncio
import contextlib
import json
import math
import os
import queue
import signal
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from typing import Any

import tenure
import tenure.aio

TICK = 0.1
has_frozen = threading.Event()
#: The event loop itself keeps only weak references to tasks.
writers: set[asyncio.Task[None]] = set()


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def emit(job: str, kind: str, **fields: object) -> None:
    event = {"time": now(), "job": job, "kind": kind, **fields}
    os.write(1, json.dumps(event).encode() + b"\n")


class Job:
    """One acquisition and its user code. Clients and handles are of either API."""

    def __init__(self, client: Any, command: dict[str, Any]) -> None:
        self.client = client
        self.command = command
        self.stop_at = math.inf
        self.reported = 0.0
        self.lost = False
        self.should_nest = False

    def emit(self, kind: str, **fields: object) -> None:
        emit(self.command["job"], kind, **fields)

    def grant(self) -> Any:
        command = self.command
        labels = {"job": command["job"]}
        if command["mode"] == "term":
            election = self.client.election(command["names"][0])
            return election.lead(id=command["candidate"], priority=command["priority"], labels=labels)

        return self.client.lock(
            command["names"],
            shared=command["mode"] == "shared",
            permits=command["permits"] if command["mode"] == "permits" else 0,
            delay=command["delay"],
            labels=labels,
        )

    def enter(self, held: Any) -> None:
        self.emit("enter", token=held.token)
        if self.command["oblivious"]:
            self.emit("tick", until=now() + held.remaining)
            return

        if not self.command["deaf"]:
            subscribe = held.on_handover if self.command["mode"] == "term" else held.on_release_requested
            subscribe(lambda _: self.emit("asked"))

        if self.command["freeze"] and not has_frozen.is_set():
            has_frozen.set()
            signal.raise_signal(signal.SIGSTOP)

    @contextlib.contextmanager
    def reporting_write(self) -> Iterator[None]:
        try:
            yield
        except tenure.Stale:
            self.emit("refused")
        except tenure.Error as error:
            self.emit("unsure", text=repr(error))
        except Exception as error:
            self.emit("crash", text=repr(error))

    def with_own_element(self, found: Any) -> str:
        self.emit("read")
        return f"{found.text if found else ''} {self.command['job']}"

    def add_blocking(self, kv: Any) -> None:
        """Read the set, pause, and write it back. Only the guard stops this after the grant has ended."""
        with self.reporting_write():
            value = self.with_own_element(kv.get(self.command["names"][0]))
            time.sleep(self.command["write_after"])
            self.emit("wrote", token=kv.put(self.command["names"][0], value))

    async def add_async(self, kv: Any) -> None:
        with self.reporting_write():
            value = self.with_own_element(await kv.get(self.command["names"][0]))
            await asyncio.sleep(self.command["write_after"])
            self.emit("wrote", token=await kv.put(self.command["names"][0], value))

    def inner_lock(self) -> Any:
        self.should_nest = False
        return self.client.lock(f"{self.command['names'][0]}-inner")

    def nest_blocking(self) -> None:
        with self.reporting_write():
            with self.inner_lock():
                pass
            self.emit("nested")

    async def nest_async(self) -> None:
        with self.reporting_write():
            async with self.inner_lock():
                pass
            self.emit("nested")

    def tick(self, held: Any) -> bool:
        """Check the handle, and return whether the work continues."""
        if self.command["oblivious"]:
            return self.stop_at > 0

        # The clock is read first, so that a pause can only make the deadline earlier.
        until = now() + held.remaining
        try:
            held.check()
            if self.lost or until > self.reported + TICK:
                self.reported = until
                self.emit("tick", until=until)
        except tenure.Lost as error:
            if not self.lost:
                self.lost = True
                self.emit("lost", text=str(error))
                self.stop_slowly()
        return now() < self.stop_at

    def stop_slowly(self) -> None:
        self.stop_at = min(self.stop_at, now() + self.command["linger"])

    def run_blocking(self) -> None:
        try:
            if self.command["slot"]:
                self.grant().once(self.hold_blocking, slot=self.command["slot"], retry=True)
            elif self.command["bare"]:
                held = self.grant().acquire()
                try:
                    self.hold_blocking(held)
                finally:
                    held.release()
            else:
                with self.grant() as held:
                    self.hold_blocking(held)
        except (tenure.Error, KeyboardInterrupt) as error:
            self.emit("log", text=repr(error))
        except Exception as error:
            self.emit("crash", text=repr(error))
        self.emit("done")

    async def run_async(self) -> None:
        try:
            if self.command["slot"]:
                await self.grant().once(self.hold_async, slot=self.command["slot"], retry=True)
            elif self.command["bare"]:
                held = await self.grant().acquire()
                try:
                    await self.hold_async(held)
                finally:
                    await held.release()
            else:
                async with self.grant() as held:
                    await self.hold_async(held)
        except tenure.Error as error:
            self.emit("log", text=repr(error))
        except Exception as error:
            self.emit("crash", text=repr(error))

    def hold_blocking(self, held: Any, _run: object = None) -> None:
        try:
            self.enter(held)
            if self.command["write_after"] is not None:
                kv = self.client.kv if self.command["unguarded"] else held.kv
                threading.Thread(target=self.add_blocking, args=[kv], daemon=True).start()
            while self.tick(held):
                if self.should_nest:
                    self.nest_blocking()
                time.sleep(TICK)

            if self.command["oblivious"]:
                with self.reporting_write():
                    self.emit("wrote", token=held.kv.put(self.command["names"][0], self.command["job"]))
                self.emit("tick", until=now() + held.remaining)
        finally:
            self.emit("exit")

    async def hold_async(self, held: Any, _run: object = None) -> None:
        try:
            self.enter(held)
            if self.command["write_after"] is not None:
                writers.add(writer := asyncio.create_task(self.add_async(held.kv)))
                writer.add_done_callback(writers.discard)
            await self.work(held)
        except asyncio.CancelledError:
            self.stop_slowly()
            await self.work(held)
            if not self.command["oblivious"]:
                raise
        finally:
            self.emit("exit")

    async def work(self, held: Any) -> None:
        while self.tick(held):
            if self.should_nest:
                await self.nest_async()
            await asyncio.sleep(TICK)

        if self.command["oblivious"]:
            with self.reporting_write():
                self.emit("wrote", token=await held.kv.put(self.command["names"][0], self.command["job"]))
            self.emit("tick", until=now() + held.remaining)


class Candidate:
    """Stands for term after term, until its client is closed or its work fails."""

    def __init__(self, client: Any, command: dict[str, Any]) -> None:
        self.election = client.election(command["election"])
        self.id: str = command["job"]
        self.fails_after: float = command["fails_after"]
        self.rank: int = command["final_rank"]
        self.options = {
            "id": self.id,
            "priority": command["priority"],
            "retry_failed": command["retry_failed"],
        }
        if self.rank:
            self.options.update(rank=lambda: self.rank, final_rank=self.final_rank)

    def final_rank(self, ended_epoch: int) -> int:
        emit(self.id, "final", token=ended_epoch)
        if self.rank < 0:
            raise tenure.Decline("no data")
        return self.rank

    @contextlib.contextmanager
    def reporting(self, kind: str) -> Iterator[None]:
        """Emit an event when the block ends, with its error."""
        try:
            yield
        finally:
            emit(self.id, kind, text=repr(sys.exc_info()[1]))

    def run_blocking(self) -> None:
        with contextlib.suppress(Exception), self.reporting("done"):
            self.election.run(self.lead_blocking, **self.options)

    async def run_async(self) -> None:
        with contextlib.suppress(Exception), self.reporting("done"):
            await self.election.run(self.lead_async, **self.options)

    def lead_blocking(self, term: Any) -> None:
        lost = threading.Event()
        term.on_lost(lambda _: lost.set())

        emit(self.id, "epoch", token=term.epoch)
        emit(self.id, "enter", token=term.token)
        with self.reporting("exit"):
            if not lost.wait(self.fails_after):
                raise RuntimeError("the work failed")

    async def lead_async(self, term: Any) -> None:
        emit(self.id, "epoch", token=term.epoch)
        emit(self.id, "enter", token=term.token)
        with self.reporting("exit"):
            await asyncio.sleep(self.fails_after)
            raise RuntimeError("the work failed")


class Driver:
    """Executes commands on an event loop. The main thread is left to jobs that will be interrupted."""

    def __init__(self, blocking: bool) -> None:
        self.blocking = blocking
        self.clients: dict[str, Any] = {}
        self.jobs: weakref.WeakValueDictionary[str, Job] = weakref.WeakValueDictionary()
        self.instances: dict[str, Any] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.foreground: queue.SimpleQueue[Job] = queue.SimpleQueue()

    async def serve(self) -> None:
        commands = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(commands)
        await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)

        async for line in commands:
            command = json.loads(line)
            self.tasks = {name: task for name, task in self.tasks.items() if not task.done()}
            if "client" in command:
                getattr(self, command["op"])(command)
            elif job := self.jobs.get(command["job"]):
                getattr(self, command["op"])(job)
        os._exit(0)

    def open(self, command: dict[str, Any]) -> None:
        connect = tenure.Client if self.blocking else tenure.aio.Client
        user = f"{command['user']}:{command['password']}" if "user" in command else ""
        client = connect(
            command["endpoints"],
            ca=command.get("cacert", ""),
            user=user,
            ttl=command["ttl"],
            timeout=command["timeout"],
        )
        self.clients[command["client"]] = client

    def close(self, command: dict[str, Any]) -> None:
        async def close(client: Any) -> None:
            with contextlib.suppress(tenure.Error):
                await self.call(client.close)
            emit(command["client"], "closed")

        self.tasks[command["client"]] = asyncio.create_task(close(self.clients.pop(command["client"])))

    def shutdown(self, command: dict[str, Any]) -> None:
        async def shut_down() -> None:
            await self.call(self.clients[command["client"]].shutdown, command["grace"])
            emit(command["client"], "closed")

        self.tasks[f"shutdown {command['client']}"] = asyncio.create_task(shut_down())

    def register(self, command: dict[str, Any]) -> None:
        name = command["client"]
        instance = self.clients[name].register(command["service"], id=name, host="127.0.0.1", port=1)
        instance.on_replaced(lambda: emit(name, "ended", text=repr(instance.error)))
        self.instances[name] = instance
        self.tasks[f"register {name}"] = asyncio.create_task(self.call(instance.register))

    def leave(self, command: dict[str, Any]) -> None:
        name = command["client"]
        task = self.tasks[f"leave {name}"] = asyncio.create_task(self.call(self.instances[name].leave))
        task.add_done_callback(lambda _: emit(name, "left"))

    def resolve(self, command: dict[str, Any]) -> None:
        async def resolve() -> None:
            try:
                resolver = await self.call(self.clients[command["client"]].resolve, command["service"])
            except tenure.Error as error:
                return emit(command["client"], "unsure", text=repr(error))
            emit(command["client"], "found", token=len(resolver.all))
            resolver.close()

        self.tasks[f"resolve {command['client']}"] = asyncio.create_task(resolve())

    def observe(self, command: dict[str, Any]) -> None:
        name = command["client"]
        feed = self.clients[name].election(command["election"]).observe()

        def report(event: Any) -> None:
            if event.kind in ("started", "vacant"):
                emit(name, "leader", token=event.epoch if event.leader else 0)

        def observe_blocking() -> None:
            with contextlib.suppress(tenure.Error):
                for event in feed:
                    report(event)

        async def observe_async() -> None:
            with contextlib.suppress(tenure.Error):
                async for event in feed:
                    report(event)

        if self.blocking:
            threading.Thread(target=observe_blocking, daemon=True).start()
        else:
            self.tasks[f"observe {name}"] = asyncio.create_task(observe_async())

    async def call(self, method: Any, *arguments: object) -> Any:
        return await (asyncio.to_thread(method, *arguments) if self.blocking else method(*arguments))

    def start(self, command: dict[str, Any]) -> None:
        job = self.jobs[command["job"]] = Job(self.clients[command["client"]], command)
        if not self.blocking:
            task = self.tasks[command["job"]] = asyncio.create_task(job.run_async())
            task.add_done_callback(lambda _: job.emit("done"))
        elif command["foreground"]:
            self.foreground.put(job)
        else:
            threading.Thread(target=job.run_blocking, daemon=True).start()

    def stand(self, command: dict[str, Any]) -> None:
        candidate = Candidate(self.clients[command["client"]], command)
        if self.blocking:
            threading.Thread(target=candidate.run_blocking, daemon=True).start()
        else:
            self.tasks[candidate.id] = asyncio.create_task(candidate.run_async())

    def finish(self, job: Job) -> None:
        job.command["linger"] = 0
        job.stop_at = 0

    def nest(self, job: Job) -> None:
        job.should_nest = True

    def cancel(self, job: Job) -> None:
        if not self.blocking:
            if task := self.tasks.get(job.command["job"]):
                task.cancel()
        elif job.command["foreground"]:
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        else:
            # Python cannot interrupt other threads.
            job.stop_slowly()


def main() -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    driver = Driver(sys.argv[1] == "blocking")
    threading.Thread(target=asyncio.run, args=[driver.serve()], daemon=True).start()

    while True:
        with contextlib.suppress(KeyboardInterrupt):
            driver.foreground.get().run_blocking()


if __name__ == "__main__":
    main()
