#!/usr/bin/env python3
"""Runs server/packages/publish against the stand-ins of registries.py, in what publishing.sh has set up.

publishing.py HOME VERSION
"""

import os
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path

from registries import TOKEN, Proxy, Refusal, Registries

HOME, VERSION = Path(sys.argv[1]), sys.argv[2]
DIST = HOME / "checkout/dist"
ORIGIN = HOME / "origin"
TARGETS = ["rust", "python", "node", "java", "image", "chart", "go", "files"]
TIMEOUT_S = 600

#: How the workflow and the owner prove their identities to PyPI and npm.
WORKFLOW = {"GITHUB_ACTIONS": "true", "ACTIONS_ID_TOKEN_REQUEST_TOKEN": TOKEN}
OWNER = {"TWINE_PASSWORD": TOKEN, "NPM_CONFIG_USERCONFIG": str(HOME / "npmrc")}


def signing_key() -> str:
    gpg = [
        "gpg",
        "--homedir",
        str(HOME),
        "--batch",
        "--quiet",
        "--pinentry-mode=loopback",
        "--passphrase=phrase",
    ]
    subprocess.run([*gpg, "--quick-generate-key", "Owner", "ed25519", "sign"], check=True)
    return subprocess.check_output([*gpg, "--armor", "--export-secret-keys"], text=True)


def environment(proxy: Proxy) -> dict[str, str]:
    """Return an environment that has none of the user's accounts and settings."""
    (HOME / "npmrc").write_text(f"//registry.npmjs.org/:_authToken={TOKEN}\n")
    ca_variables = "CARGO_HTTP_CAINFO CURL_CA_BUNDLE NPM_CONFIG_CAFILE REQUESTS_CA_BUNDLE SSL_CERT_FILE"
    return {
        **dict.fromkeys(ca_variables.split(), str(proxy.ca)),
        **dict.fromkeys(["CARGO_REGISTRY_TOKEN", "GH_TOKEN", "MAVEN_TOKEN"], TOKEN),
        **{name: os.environ[name] for name in ("PATH", "TENURE_PEERS")},
        "ACTIONS_ID_TOKEN_REQUEST_URL": f"http://127.0.0.1:{proxy.server_port}/identity",
        "GH_REPO": "stand-in/tenure",
        "HOME": str(HOME / "user"),
        "HTTPS_PROXY": f"http://127.0.0.1:{proxy.server_port}",
        "MAVEN_SIGNING_KEY": signing_key(),
        "MAVEN_SIGNING_PASSPHRASE": "phrase",
        "NO_PROXY": "127.0.0.1",
        "PUBLISH_TIMEOUT": "60",
        "RUSTUP_HOME": os.environ.get("RUSTUP_HOME", str(Path.home() / ".rustup")),
        "TMPDIR": str(HOME),
    }


class World:
    """Empty registries, and runs of `publish` against them."""

    def __init__(self, proxy: Proxy, variables: dict[str, str]) -> None:
        self.variables = variables
        self.registries = proxy.registries = Registries(
            Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
        )
        for folder in (ORIGIN, HOME / "user"):
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
        subprocess.run(["git", "init", "--quiet", "--bare", ORIGIN], check=True)

    def publish(
        self, *arguments: str, fails: str = "", kill_at: str = "", login: dict[str, str] = WORKFLOW
    ) -> str:
        """Return the output of a run, which must pass, or fail with the text `fails`, or be killed when it
        uploads a package whose key starts with `kill_at`."""

        def before_upload(key: str) -> None:
            if kill_at and key.startswith(kill_at):
                os.killpg(process.pid, signal.SIGKILL)
                raise Refusal(500, "interrupted")

        self.registries.before_upload = before_upload
        process = subprocess.Popen(
            [HOME / "checkout/server/packages/publish", *arguments],
            env={**self.variables, **login},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        output = process.communicate(timeout=TIMEOUT_S)[0]
        expected = -signal.SIGKILL if kill_at else 1 if fails else 0
        assert process.returncode == expected and fails in output, (
            f"exit code {process.returncode}:\n{output}"
        )
        return output

    def started(self) -> list[str]:
        """Return the targets that have at least one package."""
        found = {key.partition("/")[0] for key in self.registries.packages}
        if (ORIGIN / f"refs/tags/clients/go/v{VERSION}").exists():
            found.add("go")
        return [target for target in TARGETS if target in found]

    def assert_complete(self) -> None:
        packages = self.registries.packages
        assert self.started() == TARGETS
        assert packages["image/latest"] == packages[f"image/{VERSION}"]

        for file in DIST.iterdir():
            keys = [f"files/{file.name}"]
            name = file.name.rpartition(f"-{VERSION}")[0]
            if file.suffix == ".crate":
                keys.append(f"rust/{name}")
            elif file.suffix == ".whl" or file.name == f"tenure-{VERSION}.tar.gz":
                keys.append(f"python/{file.name}")
            elif file.suffix == ".tgz" and name != "tenure":
                keys.append(f"node/{name}")
            for key in keys:
                assert packages.get(key) == file.read_bytes(), f"{key} is missing or has other contents"


def second_run_completes_a_run_killed_after_two_targets(world: World) -> None:
    world.publish(kill_at="node/")
    assert world.started() == ["rust", "python"]

    world.publish()
    world.assert_complete()
    assert "uploading" not in world.publish()


def jobs_complete_half_uploaded_targets(world: World) -> None:
    # The owner makes a first upload by hand.
    world.publish("rust", kill_at="rust/tenure-client", login=OWNER)
    world.publish("python", kill_at=f"python/tenure-{VERSION}.tar.gz", login=OWNER)
    world.publish("node", kill_at="node/tenure-client", login=OWNER)
    world.publish("image", kill_at=f"image/{VERSION}")
    world.publish("files", kill_at="files/")
    assert world.started() == ["rust", "python", "node", "image"]

    for target in TARGETS:
        world.publish(target)
    world.assert_complete()


def check_leaves_nothing_in_the_registries(world: World) -> None:
    world.publish("--check")
    assert (world.started(), world.registries.deployments) == ([], {})


def rejected_bundle_prevents_all_uploads(world: World) -> None:
    world.registries.maven_errors = ["the namespace is not verified"]
    world.publish("--check", "java", fails="the namespace is not verified")
    world.publish("python", "java", fails="the namespace is not verified")
    assert world.started() == []


def foreign_package_prevents_all_uploads(world: World) -> None:
    world.registries.packages["node/tenure-client"] = b"another build"
    world.publish("python", "node", fails="is already published with other contents")
    assert list(world.registries.packages) == ["node/tenure-client"]


def unavailable_registry_prevents_all_uploads(world: World) -> None:
    world.registries.broken_host = "ghcr.io"
    world.publish("python", "chart", fails="responded with status 503")
    assert world.started() == []


def changed_crate_prevents_all_uploads(world: World) -> None:
    source = HOME / "checkout/clients/rust/src/lib.rs"
    original = source.read_text()
    source.write_text(f"{original}\n")
    world.publish("python", "rust", fails="was not made from this checkout")
    source.write_text(original)
    assert world.started() == []


def job_fails_until_its_package_is_public(world: World) -> None:
    world.registries.private = {"chart"}
    world.publish("chart", fails="while waiting for the public package", login={"PUBLISH_TIMEOUT": "0"})
    assert world.started() == ["chart"]

    world.registries.private = set()
    assert "uploading" not in world.publish("chart")


def main() -> None:
    proxy = Proxy(HOME)
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    variables = environment(proxy)

    for case in [
        second_run_completes_a_run_killed_after_two_targets,
        jobs_complete_half_uploaded_targets,
        check_leaves_nothing_in_the_registries,
        rejected_bundle_prevents_all_uploads,
        foreign_package_prevents_all_uploads,
        unavailable_registry_prevents_all_uploads,
        changed_crate_prevents_all_uploads,
        job_fails_until_its_package_is_public,
    ]:
        print(f"publishing.py: {case.__name__.replace('_', ' ')}", flush=True)
        case(World(proxy, variables))


if __name__ == "__main__":
    main()
