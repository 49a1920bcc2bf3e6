"""The command that the CLI runs. It ignores SIGTERM, and works until its standard input ends."""

import os
import select
import signal
import time


def emit(kind: str) -> None:
    now = time.clock_gettime(time.CLOCK_BOOTTIME)
    os.write(1, f"@job {kind} {now} {os.environ['TENURE_TOKEN']}\n".encode())


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: emit("asked"))
    emit("enter")
    emit("tick")

    while not select.select([0], [], [], 0.25)[0]:
        emit("tick")

    emit("tick")
    emit("exit")
