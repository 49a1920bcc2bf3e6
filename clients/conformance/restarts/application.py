"""Runs the job `sys.argv[1]` for the slot in the key of that name, and closes its client on SIGTERM."""

import contextlib
import os
import signal
import sys
import threading
import time

import tenure

TTL = 4


def job(held: tenure.Locked, run: tenure.Run) -> None:
    print("start", run.slot, os.getpid(), flush=True)
    try:
        time.sleep(TTL * 1.5)
        held.kv.put(f"{sys.argv[1]}/result", "done")
    finally:
        print("end", run.slot, os.getpid(), flush=True)


def schedule(db: tenure.Client, stopping: threading.Event) -> None:
    with contextlib.suppress(tenure.Closed):
        while not stopping.wait(0.2):
            if due := db.kv.get(sys.argv[1]):
                db.lock(sys.argv[1]).once(job, slot=int(due.text), retry=True)


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    stopping = threading.Event()
    with tenure.Client(ttl=TTL) as db:
        threading.Thread(target=schedule, args=(db, stopping)).start()
        signal.sigwait([signal.SIGTERM])
        stopping.set()


if __name__ == "__main__":
    main()
