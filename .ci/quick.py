#!/usr/bin/env python3
"""Lints and tests one crate with the dependencies of the workspace's build, and checks the workspace's rules.

quick.py CRATE [FILTER...]    CRATE is `recipes` or `tenure-recipes`, for example
"""

import json
import subprocess
import sys
from typing import Any

#: Selected alone, a crate gets other features in its dependencies, which Cargo then builds again. With
#: `--workspace`, `--lib` builds the unit tests of every crate. Together, these enable all features and
#: have only one library. A test in server/tests/tidy checks the features.
COMPANIONS = ["tenure-bench", "tenure-cli", "tenure-sim"]


def cargo(*arguments: str) -> None:
    print("cargo", *arguments, file=sys.stderr, flush=True)
    if status := subprocess.run(["cargo", *arguments], check=False).returncode:
        sys.exit(status)


def find_package(name: str) -> dict[str, Any]:
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])
    packages: dict[str, dict[str, Any]] = {one["name"]: one for one in json.loads(metadata)["packages"]}

    package = packages.get(name) or packages.get(f"tenure-{name}")
    if package is None:
        sys.exit(f"quick.py: no crate is named '{name}'; expected one of: {', '.join(packages)}")
    return package


def select(targets: list[dict[str, Any]]) -> list[str]:
    """Return Cargo's flags for these targets."""
    kinds = [(target["kind"][0], target["name"]) for target in targets]
    return ["--lib" if kind == "lib" else f"--{kind}={name}" for kind, name in kinds]


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    package = find_package(sys.argv[1])
    filters = sys.argv[2:]
    common = ["--locked", *(f"--package={name}" for name in sorted({package["name"], *COMPANIONS}))]
    targets = [
        target
        for target in package["targets"]
        if target["kind"] != ["custom-build"] and not target.get("required-features")
    ]

    cargo("clippy", *common, "--profile=test", *select(targets), "--", "-D", "warnings")

    # Tests of other crates start these programs too, and Cargo does not know that.
    cargo("build", "--locked", "--workspace", "--bin=tenured", "--bin=tenure")

    if tested := select([target for target in targets if target["test"]]):
        runner = ["sh", "-c", '[ "$CARGO_PKG_NAME" != "$0" ] || exec "$@"', package["name"]]
        only_this_crate = f"target.'cfg(all())'.runner={json.dumps(runner)}"
        cargo("test", *common, "--config", only_this_crate, *tested, "--", *filters)
    if any(target["doctest"] for target in targets):
        cargo("test", *common, "--doc", "--", *filters)

    if filters or package["name"] != "tenured":
        cargo("test", "--locked", "--workspace", "--test=tidy")


if __name__ == "__main__":
    main()
