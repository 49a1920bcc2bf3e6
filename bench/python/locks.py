#!/usr/bin/env python3
"""Takes locks through Tenure's library, kazoo or redis-py, for `bench-locks --driver`.

bench/go/locks/driver.go describes the protocol.
"""

import importlib
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "clients/python/src"))

TTL_S = 15
#: Redis has no queue. With the default pause of 100 ms, waiters would hardly compete.
REDIS_RETRY_S = 0.01

#: Returns the lock with a name, of one client.
Locks = Callable[[str], AbstractContextManager[object]]


def connect_tenure(addresses: str) -> Locks:
    client = importlib.import_module("tenure").Client(addresses)
    return lambda name: client.lock(name)


def connect_zookeeper(addresses: str) -> Locks:
    client = importlib.import_module("kazoo.client").KazooClient(addresses, timeout=TTL_S)
    client.start()
    return lambda name: client.Lock(f"/{name}")


def connect_redis(address: str) -> Locks:
    client = importlib.import_module("redis").from_url(f"redis://{address}")
    return lambda name: client.lock(name, timeout=TTL_S, sleep=REDIS_RETRY_S)


SYSTEMS = {"tenure": connect_tenure, "zookeeper": connect_zookeeper, "redis": connect_redis}


def count_acquisitions(locks: Locks, threads: int, names: int, end_ns: int) -> int:
    """Let each thread acquire and release its lock, at least once. Raise the first error."""
    holders = [threading.Lock() for _ in range(names)]

    def repeat(thread: int) -> int:
        lock = locks(f"lock-{thread % names}")
        holder = holders[thread % names]
        count = 0
        while count == 0 or time.monotonic_ns() < end_ns:
            with lock:
                if not holder.acquire(blocking=False):
                    raise RuntimeError("two threads held the same lock")
                if threads > names:
                    time.sleep(0)  # gives a second holder the chance to run
                holder.release()
            count += 1
        return count

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(repeat, range(threads)))


def main(system: str, addresses: str) -> None:
    if system not in SYSTEMS:
        sys.exit(f"error: no library for {system}; use --systems {','.join(SYSTEMS)}")
    locks = SYSTEMS[system](addresses)

    for line in sys.stdin:
        threads, names, milliseconds = map(int, line.split())
        started_ns = time.monotonic_ns()
        count = count_acquisitions(locks, threads, names, started_ns + milliseconds * 1_000_000)
        print(count, time.monotonic_ns() - started_ns, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
