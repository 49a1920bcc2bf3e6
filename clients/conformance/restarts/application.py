"""Runs the job `sys.argv[1]` for the slot in the key of that name, and shuts down on SIGTERM."""

import contextlib
import logging
import os
import signal
import sys
import time

import tenure

TTL = 4
GRACE = 30


def job(held: tenure.Locked, run: tenure.Run) -> None:
    print("start", run.slot, os.getpid(), flush=True)
    try:
        time.sleep(TTL * 1.5)
        held.kv.put(f"{sys.argv[1]}/result", "done")
    finally:
        print("end", run.slot, os.getpid(), flush=True)


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")
    with tenure.Client(ttl=TTL) as db, contextlib.suppress(tenure.Closed):
        signal.signal(signal.SIGTERM, lambda *_: db.shutdown(GRACE))
        while True:
            if due := db.kv.get(sys.argv[1]):
                db.lock(sys.argv[1]).once(job, slot=int(due.text), retry=True)
            time.sleep(0.2)


if __name__ == "__main__":
    main()
