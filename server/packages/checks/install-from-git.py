#!/usr/bin/env python3
"""Tests `cargo install` from this repository's URL, as docs/operations/installing.md gives it.

    install-from-git.py           installs the committed version into a temporary folder
    install-from-git.py FOLDER    tests the binaries that are installed in that folder

The binaries must open a data directory of the latest release, and run a command under a lock.
Cargo compiles all dependencies again, unless CARGO_TARGET_DIR names a folder that has them.
"""

import argparse
import contextlib
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "clients/conformance"))
from launcher import TIMEOUT_S, Members  # noqa: E402


def require(condition: object, failure: str) -> None:
    if not condition:
        sys.exit(f"install-from-git.py: {failure}")


def output(folder: Path, *command: str | Path, timeout: float | None = TIMEOUT_S) -> str:
    """Run a command in a folder, and return its output. Exit if it fails."""
    result = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, timeout=timeout)
    require(result.returncode == 0, f"'{' '.join(map(str, command))}' exited with {result.returncode}")
    return result.stdout.strip()


def install(home: Path) -> Path:
    """Install the binaries below `home`, and return their folder."""
    command = ["cargo", "install", "--locked", "--git", ROOT.as_uri(), "tenured", "tenure-cli"]
    # In the checkout, rustup selects the pinned toolchain.
    output(ROOT, *command, "--root", home, timeout=None)
    return home / "bin"


def latest_release() -> Path:
    """Return the folder with the binaries of the latest release."""
    script = 'source .ci/lib.sh && .ci/fetch/earlier-releases.sh "$latest_release"'
    return Path(output(ROOT, "bash", "-c", script, timeout=None))


def start(members: Members, binaries: Path) -> None:
    members.program = binaries / "tenured"
    members.start(0)
    members.wait()


def tenure(members: Members, binaries: Path, *arguments: str) -> str:
    return output(members.home, binaries / "tenure", "--endpoints", members.endpoints, *arguments)


def run_lock(members: Members, binaries: Path) -> int:
    """Run a command under a lock, and return its fencing token."""
    return int(tenure(members, binaries, "lock", "jobs/nightly", "--", "printenv", "TENURE_TOKEN"))


def check(installed: Path, home: Path) -> None:
    version = re.findall(r'^version = "(.*)"$', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[0]
    for name in ("tenured", "tenure"):
        require((installed / name).is_file(), f"{installed} has no binary {name}")
        reported = output(home, installed / name, "--version")
        require(version in reported.split(), f"{installed / name} is not version {version}:\n{reported}")

    previous = latest_release()
    with contextlib.closing(Members(previous / "tenured", home, size=1)) as members:
        start(members, previous)
        tenure(members, previous, "put", "colour", "blue")
        old_token = run_lock(members, previous)
        members.processes[0].terminate()
        members.processes.pop(0).wait()

        start(members, installed)
        colour = tenure(members, installed, "get", "colour")
        require(colour == "blue", f"the key of the latest release has the value '{colour}', expected 'blue'")
        new_token = run_lock(members, installed)
        require(new_token > old_token, f"the fencing token went from {old_token} to {new_token}")

    print(f"install-from-git.py: {version} opened the data of the latest release and ran a lock")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?")
    folder = parser.parse_args().folder

    with tempfile.TemporaryDirectory() as home:
        check(folder.resolve() if folder else install(Path(home)), Path(home))


if __name__ == "__main__":
    main()
