#!/usr/bin/env python3
"""Checks that every package has the licence, the notices of what it contains, and only absolute links.

licences.py DIST
"""

import io
import re
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).resolve().parents[3]
LICENCE = (ROOT / "LICENSE").read_bytes()
NOTICES = (ROOT / "server/packages/NOTICES.txt").read_bytes()
#: The libraries in the Java client's jar, by their folders.
RELOCATED = {"gson": "Gson", "httpcore": "Apache HttpCore"}
RELATIVE_LINK = re.compile(rb"\]\((?![a-z]+:|#)[^)\s]+\)")


def files_in(archive: bytes) -> Iterator[tuple[str, bytes]]:
    """Yield the names and contents of an archive's files, including those in nested archives."""
    if archive.startswith(b"PK"):
        with zipfile.ZipFile(io.BytesIO(archive)) as zipped:
            yield from ((name, zipped.read(name)) for name in zipped.namelist())
        return

    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        for member in tar:
            if file := member.isfile() and tar.extractfile(member):
                content = file.read()
                is_archive = content.startswith((b"PK\x03\x04", b"\x1f\x8b")) and not member.name.endswith(
                    ".gz"
                )
                yield from files_in(content) if is_archive else [(member.name, content)]


def faults_of(package: Path) -> Iterator[str]:
    is_deb = package.suffix == ".deb"
    archive = (
        subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package]) if is_deb else package.read_bytes()
    )
    files = [(PurePosixPath(name), content) for name, content in files_in(archive)]
    contents = [content for _, content in files]

    if LICENCE not in contents:
        yield "has no licence"
    if any(content.startswith(b"\x7fELF") for content in contents) and NOTICES not in contents:
        yield "has binaries, but not their notices"
    for folder, library in RELOCATED.items():
        has_notice = any(f"copy of {library}".encode() in text for text in contents)
        if any(folder in path.parts for path, _ in files) and not has_notice:
            yield f"has {library}, but not its notice"
    for path, content in files:
        if path.name in ("README.md", "METADATA", "PKG-INFO") and (link := RELATIVE_LINK.search(content)):
            yield f"has the relative link {link[0].decode()} in {path}"


def main() -> None:
    # packages.sh compares the RPM package with the Debian package.
    packages = [path for path in Path(sys.argv[1]).iterdir() if path.suffix not in ("", ".pom", ".rpm")]
    faults = [f"{package.name} {fault}" for package in sorted(packages) for fault in faults_of(package)]
    if faults or not packages:
        sys.exit("\n".join(faults) or "there are no packages")


if __name__ == "__main__":
    main()
