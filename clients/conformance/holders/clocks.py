"""A cluster whose wall clock can jump, by means of libfaketime."""

from pathlib import Path

from .history import require
from .members import Cluster, environment

LIBRARY = "libfaketimeMT.so.1"


class ClockedCluster(Cluster):
    def __init__(self, binary: Path, home: Path) -> None:
        super().__init__(binary, home)
        libraries = sorted(Path("/usr/lib").glob(f"*/faketime/{LIBRARY}"))
        require(libraries, "environment", f"{LIBRARY} is missing; install the Debian package faketime")

        home.mkdir()
        self.clock = home / "clock"
        self.shift_clock(0)
        self.env = {
            **environment(),
            "LD_PRELOAD": str(libraries[0]),
            "FAKETIME_TIMESTAMP_FILE": str(self.clock),
            "FAKETIME_NO_CACHE": "1",
            # The monotonic clock never jumps, on any machine.
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def has_own_clock(self) -> bool:
        """Return whether the members have loaded the library. A static binary cannot."""
        return LIBRARY in Path(f"/proc/{self.processes[0].pid}/maps").read_text()

    def shift_clock(self, seconds: int) -> None:
        """Set the wall clock of all members to so many seconds after the real one."""
        new = self.clock.with_suffix(".new")
        new.write_text(f"{seconds:+}\n")
        new.replace(self.clock)
