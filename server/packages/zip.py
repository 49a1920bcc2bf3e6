#!/usr/bin/env python3
"""Writes a Go module as a zip file, as module proxies serve it: zip.py FOLDER MODULE@VERSION FILE."""

from __future__ import annotations

import sys
import zipfile
from pathlib import Path


def main() -> None:
    folder, prefix, target = sys.argv[1:]
    with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED) as archive:
        for path in sorted(filter(Path.is_file, Path(folder).rglob("*"))):
            archive.write(path, f"{prefix}/{path.relative_to(folder)}")


if __name__ == "__main__":
    main()
