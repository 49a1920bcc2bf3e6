"""A piece of work that lasts until the test lets it finish."""

import time
from pathlib import Path


def work(name: str) -> None:
    # Fails if the work is started a second time, so that a retry cannot hide its loss.
    Path(f"{name}.started").touch(exist_ok=False)
    while not Path(f"{name}.may-finish").exists():
        time.sleep(0.02)

    # Outlasts a server that announces a graceful stop but does not wait.
    time.sleep(0.5)
    Path(f"{name}.finished").touch()
