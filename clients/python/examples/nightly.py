"""Runs a job on one machine only, however many start it.

The lock's token goes with every write, so a machine that was paused too long can do no harm.
"""

import signal
import time

from tenure import Busy, Client, Closed, Lost

with Client() as db:
    signal.signal(signal.SIGTERM, lambda *_: db.shutdown(25))
    try:
        with db.lock("jobs/nightly", wait=5) as held:
            for step in range(3):
                held.check()
                held.kv.put("jobs/nightly/step", str(step))
                print(f"step {step} under token {held.token}, {held.remaining:.0f} s left")
                time.sleep(0.1)
    except Busy:
        print("another process holds the lock")
    except (Closed, Lost) as error:
        print(f"stopped: {error}")
