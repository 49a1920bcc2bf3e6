"""Selects and builds the programs under test."""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

from .drivers import DRIVERS, HERE

CLIENTS = HERE.parent.parent


def add_program_arguments(parser: argparse.ArgumentParser) -> None:
    built = Path(os.environ.get("CARGO_TARGET_DIR", CLIENTS.parent / "target")) / "debug"
    add = parser.add_argument
    add("--drivers", nargs="+", choices=DRIVERS, default=list(DRIVERS), help="clients to test (all)")
    add("--server", type=Path, default=built / "tenured", help="the server binary")
    add("--cli", type=Path, default=built / "tenure", help="the CLI binary")
    add("--rust", type=Path, default=built / "examples/holder_driver", help="the Rust driver binary")
    add("--python", type=Path, default=CLIENTS / "python", help="directory of the Python library")
    add("--go", type=Path, default=CLIENTS / "go", help="directory of the Go library")


def prepare_driver(kind: str, arguments: argparse.Namespace, home: Path) -> list[str]:
    """Return a driver's command. It runs from a copy, which later edits and builds do not change."""
    if kind in ("cli", "rust"):
        return [str(shutil.copy(getattr(arguments, kind), home))]

    if kind in ("node", "java"):
        folder = home / kind
        folder.mkdir()
        return subprocess.check_output([CLIENTS / kind / "driver", folder], text=True).splitlines()

    if kind == "go":
        build = [
            "go",
            "build",
            "-buildvcs=false",
            f"-o={home}/go-driver",
            "./internal/driver",
        ]
        subprocess.run(build, cwd=arguments.go, check=True)
        return [f"{home}/go-driver"]

    shutil.copytree(arguments.python / "src", home / "python", dirs_exist_ok=True)
    return [sys.executable, str(shutil.copy(HERE / "python_driver.py", home / "python")), kind]
