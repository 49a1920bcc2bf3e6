"""Competes for a lock or an election in the scenario `restore`, and records each step of its work.

`holders.py lock|elect NAME` uses the Python client. `holders.py command NAME` is the command that
`tenure lock` and `tenure elect` run. NAME identifies the holder in the record, ../work.
"""

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

import tenure  # type: ignore[import-not-found]

WORK_SECONDS = 0.5


def work(token: int, check: Callable[[], None]) -> None:
    """Works briefly, or until the grant is lost if the file ../keep exists."""
    began = time.monotonic()
    with open("../work", "a", buffering=1, encoding="utf-8") as record:
        while (now := time.monotonic()) < began + WORK_SECONDS or Path("../keep").exists():
            check()
            record.write(f"{now} {sys.argv[2]} {token} {began}\n")
            time.sleep(0.05)


def main() -> None:
    if sys.argv[1] == "command":
        work(int(os.environ["TENURE_TOKEN"]), lambda: None)
        return

    client = tenure.Client(ttl=float(os.environ["TTL"]))
    if sys.argv[1] == "elect":
        client.election("app/elect").run(lambda term: work(term.token, term.check))
        return

    while True:
        try:
            with client.lock("app/lock") as held:
                work(held.token, held.check)
        except (tenure.Lost, tenure.Unavailable, tenure.OutcomeUnknown) as error:
            print(repr(error), flush=True)
            time.sleep(0.2)


if __name__ == "__main__":
    main()
