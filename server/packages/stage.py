#!/usr/bin/env python3
"""Copies the checkout's files into a folder, from which the packages for registries are made.

    stage.py FOLDER

The links in the packages' READMEs become absolute there, because a registry shows only that one page.
"""

import posixpath
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDERS_WITH_READMES = ["clients", "server/packages/binaries"]
RELATIVE_LINK = re.compile(r"\]\((?![a-z]+:|#)([^)\s]+)\)")


def make_links_absolute(page: Path, folder: str, base_url: str) -> None:
    def absolute(link: re.Match[str]) -> str:
        return f"]({base_url}/{posixpath.normpath(posixpath.join(folder, link[1]))})"

    page.write_text(RELATIVE_LINK.sub(absolute, page.read_text()))


def main() -> None:
    stage = Path(sys.argv[1])
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (stage / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, stage / name)

    package = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
    base_url = f"{package['repository']}/blob/v{package['version']}"
    for folder in FOLDERS_WITH_READMES:
        for page in (stage / folder).rglob("README.md"):
            make_links_absolute(page, page.parent.relative_to(stage).as_posix(), base_url)


if __name__ == "__main__":
    main()
