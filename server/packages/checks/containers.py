#!/usr/bin/env python3
"""Runs "Containers" of docs/operations/installing.md word for word, and tries the image with users' settings.

    containers.py [ARCHIVE]    by default, the image in dist/

Uses whatever engine `docker` reaches, which needs Compose and the image busybox:1. Refuses to start if
one of the page's names is in use there, and removes what it has created.
"""

import json
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/operations/installing.md").read_text().split("\n## Containers\n")[1]
TIMEOUT_S = 300
OPEN = "ALLOW_NONE_AUTHENTICATION=yes"

CONTAINERS = ["tenure", "tenure-check"]
VOLUMES = ["tenure-data", "tenure-backups", "tenure-restored"]
PROJECTS = ["tenure-single", "tenure-cluster", "tenure-check"]
CI_IMAGE = re.findall(r"```yaml.*?image: (\S+)", PAGE, re.DOTALL)[0]
VERSION = CI_IMAGE.rpartition(":")[2]
TAGS = ["tenure:latest", f"tenure:{VERSION}", "tenure-app:latest", CI_IMAGE]

#: Arguments of `docker run` with which the server must become healthy, and text that its log must have.
SETTINGS = [
    ("--read-only --cap-drop ALL tenure", "anyone who can reach http://0.0.0.0:2379 has full access"),
    ("--env TENURE_ROOT_PASSWORD=made-up tenure", "authentication is enabled"),
    ("--user root tenure", "/var/lib/tenure/data"),
    ("--user 1000 tenure", "/var/lib/tenure/data"),
    ("--env ETCD_DATA_DIR=/tmp/mine tenure --listen-client-urls http://0.0.0.0:4001", "/tmp/mine"),
    ("--env TENURE_AUTO_TLS=true tenure", "https://0.0.0.0:2379"),
    ("--tmpfs /a.etcd:mode=1777 tenure --name a", '"data_dir":"a.etcd"'),
    ("--tmpfs /bitnami/etcd tenure", "the volume at /bitnami/etcd is not used"),
    ("--tmpfs /etcd tenure --name etcd", "the volume at /etcd is not used"),
    ("--tmpfs /any --tmpfs /data:mode=1777 tenure --data-dir /data/a", "the volume at /any is not used"),
    ("--entrypoint tenured tenure --data-dir /tmp/mine", "http://localhost:2379"),
    (
        "tenure --initial-advertise-peer-urls http://a:2380 --initial-cluster default=http://a:2380,b=http://b:2380",
        "waiting",
    ),
]


def docker(line: str, text: str | None = None) -> str:
    command = ["docker", *shlex.split(line)]
    result = subprocess.run(command, input=text, capture_output=True, text=True, timeout=TIMEOUT_S)
    if result.returncode != 0:
        sys.exit(f"containers.py: docker {line} failed: {result.stdout}{result.stderr}")
    return result.stdout + (result.stderr if line.startswith("logs") else "")


def require(condition: bool, complaint: str) -> None:
    if not condition:
        sys.exit(f"containers.py: {complaint}")


def own_objects() -> dict[str, list[str]]:
    """Return the objects that have the page's names, in the order in which they can be removed."""
    objects = {}
    for kind, field, names in [
        ("container", "Names", CONTAINERS),
        ("volume", "Name", VOLUMES),
        ("network", "Name", []),
    ]:
        listing = f"{kind} ls {'--all' if kind == 'container' else ''} --format {{{{.{field}}}}}"
        objects[kind] = [name for name in docker(listing).split() if name in names]
        for project in PROJECTS:
            objects[kind] += docker(f"{listing} --filter label=com.docker.compose.project={project}").split()
    return objects


def remove_own_objects() -> None:
    for kind, names in own_objects().items():
        if names:
            docker(f"{kind} rm {'--force --volumes' if kind == 'container' else ''} {' '.join(names)}")


@contextmanager
def borrowed_tags() -> Iterator[None]:
    """Give the tags back to their images afterwards, and remove the new ones."""
    before = {tag: docker(f"image ls --quiet {tag}").strip() for tag in TAGS}
    try:
        yield
    finally:
        for tag, image in reversed(before.items()):
            if docker(f"image ls --quiet {tag}").strip() not in ("", image):
                docker(f"image rm {tag}")
            if image:
                docker(f"tag {image} {tag}")


def run_commands(archive: Path) -> None:
    """Run the page's commands in one shell, except the build, which takes a quarter of an hour."""
    blocks = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
    blocks.remove("docker build --tag tenure .\n")

    with tempfile.TemporaryDirectory() as home:
        (Path(home) / "dist").mkdir()
        (Path(home) / f"dist/tenure-{VERSION}-image.tar").symlink_to(archive.resolve())
        (Path(home) / "examples").symlink_to(ROOT / "examples")
        # `set -e` ignores a failure before `&&`.
        script = "".join(blocks).replace(" && ", "\n")
        shell = subprocess.run(
            ["bash", "-exc", script], cwd=home, stdin=subprocess.DEVNULL, timeout=4 * TIMEOUT_S
        )
    require(shell.returncode == 0, "a command of docs/operations/installing.md failed")


def check_data_survives() -> None:
    for file, member in [("compose.yaml", "tenure"), ("cluster.yaml", "m1")]:
        compose = f"compose --file {shlex.quote(str(ROOT / 'examples/compose' / file))}"
        tenure = f"{compose} exec -T {member} tenure lock ready -- tenure"
        docker(f"{compose} up --wait")
        docker(f"{tenure} put colour blue")

        for ending in ["stop", "down"]:
            containers = docker(f"{compose} ps --quiet").split()
            docker(f"{compose} stop")
            codes = docker(f"inspect --format {{{{.State.ExitCode}}}} {' '.join(containers)}").split()
            require("137" not in codes, f"{file}: Docker had to kill a container")

            docker(f"{compose} {ending}")
            docker(f"{compose} up --wait")
            require("blue" in docker(f"{tenure} get colour"), f"{file}: the data is lost after `{ending}`")
        docker(f"{compose} down")


def check_fragments() -> None:
    """Start the service for CI, and the edited Compose files."""
    dockerfile = re.findall(r"```dockerfile\n(.*?)```", PAGE, re.DOTALL)[0].splitlines()
    example = (ROOT / "examples/compose/app/Dockerfile").read_text().splitlines()
    require(set(dockerfile) <= set(example), "the page's Dockerfile differs from the example")

    docker(f"tag tenure {CI_IMAGE}")
    # Compose has another name for the `env` of GitHub Actions.
    blocks = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
    files = [block.replace(" env:", " environment:") for block in blocks]
    for diff in re.findall(r"```diff\n(.*?)```", PAGE, re.DOTALL):
        files.append("\n".join(line[1:] for line in diff.splitlines() if not line.startswith("-")))

    for file in files:
        # An open server must not be published beyond this machine.
        docker(
            "compose --project-name tenure-check --file - up --wait",
            file.replace('"2379:', '"127.0.0.1:2379:'),
        )
        remove_own_objects()


def check_settings() -> None:
    for arguments, expected in SETTINGS:
        docker(f"run --detach --name tenure-check --network none --env {OPEN} {arguments}")
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            state = json.loads(docker("inspect tenure-check"))[0]["State"]
            log = docker("logs tenure-check")
            if state["Health"]["Status"] == "healthy" and expected in log:
                # The image's volume stays unused if the data is in the container's own /tmp.
                unused = set(re.findall(r"the volume at \S+ is not used", log))
                require(unused <= {expected} or "/tmp/mine" in arguments, f"docker run {arguments}: {unused}")
                break
            require(
                state["Running"] and time.monotonic() < deadline, f"docker run {arguments}: {state}\n{log}"
            )
            time.sleep(0.5)
        remove_own_objects()


def check_unwritable_volume() -> None:
    command = shlex.split(f"docker run --rm --env {OPEN} --tmpfs /data:mode=755 tenure --data-dir /data")
    log = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S).stderr
    require("runs as user 65532" in log, f"the error does not name the user: {log}")


def main() -> None:
    archive = Path(sys.argv[1]) if sys.argv[1:] else ROOT / f"dist/tenure-{VERSION}-image.tar"
    require(archive.is_file(), f"{archive} does not exist; run 'just release' first")
    in_use = [f"{kind} {name}" for kind, names in own_objects().items() for name in names]
    require(not in_use, f"this check needs names that are in use: {', '.join(in_use)}")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with ExitStack() as cleanup:
        cleanup.enter_context(borrowed_tags())
        cleanup.callback(remove_own_objects)
        run_commands(archive)
        check_data_survives()
        check_fragments()
        check_settings()
        check_unwritable_volume()
    print("containers.py: passed")


if __name__ == "__main__":
    main()
