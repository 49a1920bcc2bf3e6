#!/usr/bin/env python3
"""Writes NOTICES.txt: the licences of everything that the binaries contain, according to Cargo.lock.

Run it on Debian after a change of the dependencies. It needs `cargo install cargo-about --features cli`,
which takes several minutes to scan the sources of AWS-LC.
"""

import json
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MANIFESTS = ["server/Cargo.toml", "clients/cli/Cargo.toml"]
TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"]

HEAD = """\
Tenure is licensed under the Apache License 2.0; see LICENSE. Its binaries also contain the software
below. server/packages/notices.py generates this file; do not edit it.
"""

RUNTIME = """\
The Rust standard library, Copyright The Rust Project Contributors, under the Apache License 2.0.

Parts of GCC's runtime library, Copyright Free Software Foundation, Inc., under the GNU General Public
License 3 with the GCC Runtime Library Exception.

The GNU C Library (glibc), Copyright Free Software Foundation, Inc. and others, under the GNU Lesser
General Public License 2.1 or later. The packaged binaries are linked statically with Debian's build,
whose source `apt-get source glibc` fetches. To link them with another version, build Tenure's source
with it by running `server/packages/release --server`. Its notices and its licence follow.
"""
GLIBC_FILES = ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"]


def crates_by_licence_text() -> dict[str, set[str]]:
    accepted = tomllib.loads((ROOT / "deny.toml").read_text())["licenses"]["allow"]
    settings = [
        f"accepted = {json.dumps(accepted)}",
        f"targets = {json.dumps(TARGETS)}",
        "ignore-build-dependencies = true",
        "ignore-dev-dependencies = true",
    ]

    crates = defaultdict(set)
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as config:
        print(*settings, sep="\n", file=config, flush=True)
        for manifest in MANIFESTS:
            command = ["cargo", "about", "generate", "--frozen", "--fail", "--format=json"]
            command += [f"--config={config.name}", f"--manifest-path={ROOT / manifest}"]
            for licence in json.loads(subprocess.check_output(command))["licenses"]:
                text = "\n".join(line.rstrip() for line in licence["text"].strip("\r\n").splitlines())
                for user in licence["used_by"]:
                    # Tenure's own crates have no source.
                    if user["crate"]["source"]:
                        crates[text].add(f"{user['crate']['name']} {user['crate']['version']}")
    return crates


def aws_lc_notice() -> str:
    """Returns AWS-LC's own file, in which cargo-about recognises neither the licences nor their holders."""
    command = ["cargo", "metadata", "--locked", "--format-version=1"]
    packages = json.loads(subprocess.check_output(command, cwd=ROOT))["packages"]
    manifest = next(package["manifest_path"] for package in packages if package["name"] == "aws-lc-sys")
    return Path(manifest).with_name("LICENSE").read_text()


def main() -> None:
    if sys.argv[1:]:
        sys.exit(__doc__)
    subprocess.run(["cargo", "fetch", "--locked"], cwd=ROOT, check=True)

    crates = crates_by_licence_text()
    listed = (
        "".join(f"- {crate}\n" for crate in sorted(names)) + f"\n{text}\n" for text, names in crates.items()
    )
    sections = [HEAD, *sorted(listed), aws_lc_notice(), RUNTIME]
    sections += [Path(name).read_text() for name in GLIBC_FILES]
    (ROOT / "server/packages/NOTICES.txt").write_text(f"\n{'=' * 100}\n\n".join(sections))


if __name__ == "__main__":
    main()
