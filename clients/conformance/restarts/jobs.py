"""Replaces the Go or Python process that runs a job, and checks that each job succeeds exactly once."""

import secrets
import subprocess
import sys
import time
from pathlib import Path

import tenure

HERE = Path(__file__).resolve().parent
APPLICATIONS = ("go", "python")
TIMEOUT_S = 60


def wait_for_start(log: Path, slot: int) -> int:
    """Return the process that has started a slot."""
    give_up = time.monotonic() + TIMEOUT_S
    while time.monotonic() < give_up:
        _, _, rest = log.read_text().partition(f"start {slot} ")
        if "\n" in rest:
            return int(rest.split()[0])
        time.sleep(0.05)
    raise TimeoutError(f"{log.stem}: no instance started slot {slot}")


def deploy(db: tenure.Client, command: list[str], log: Path, count: int) -> None:
    name = f"restarts/{secrets.token_hex(4)}"
    instances: dict[int, subprocess.Popen[bytes]] = {}
    expected: list[str] = []
    now = int(time.time())

    try:
        for slot in range(now - count, now):
            while len(instances) < 2:
                with log.open("a") as output:
                    instance = subprocess.Popen([*command, name], stdout=output)
                instances[instance.pid] = instance

            db.kv.put(name, str(slot))
            pid = wait_for_start(log, slot)
            instances[pid].terminate()
            code = instances[pid].wait(TIMEOUT_S)
            del instances[pid]

            expected += [f"start {slot} {pid}", f"end {slot} {pid}"]
            events = log.read_text().splitlines()
            run = db.lock(name).last_run()
            if code or events != expected or not run or (run.state, run.attempt) != ("succeeded", 1):
                raise AssertionError(f"{log.stem}: exit code {code}, last events {events[-4:]}, record {run}")
    finally:
        for instance in instances.values():
            instance.kill()
            instance.wait()
    print(f"{log.stem}: {count} restarts without an overlap, a repetition or a failure")


def run(db: tenure.Client, language: str, home: Path, count: int) -> None:
    """Build the application of a language in `home`, and restart it `count` times."""
    command = [sys.executable, str(HERE / "application.py")]
    if language == "go":
        command = [f"{home}/run"]
        build = ["go", "build", "-buildvcs=false", f"-o={home}/run", "./internal/restarted"]
        subprocess.run(build, cwd=HERE.parents[1] / "go", check=True)

    deploy(db, command, home / f"{language}.log", count)
