"""The choice of a clock that runs while the machine is suspended."""

import time

import pytest

from tenure._clock import _choose_clock


@pytest.mark.parametrize(("platform", "name"), [("linux", "CLOCK_BOOTTIME"), ("darwin", "CLOCK_MONOTONIC")])
def test_system_clock_is_preferred(monkeypatch: pytest.MonkeyPatch, platform: str, name: str) -> None:
    monkeypatch.setattr(time, name, 1234, raising=False)
    monkeypatch.setattr(time, "clock_gettime", {1234: 5.0}.get, raising=False)
    assert _choose_clock(platform)() == 5.0


def test_other_systems_count_suspend_and_never_run_backwards(monkeypatch: pytest.MonkeyPatch) -> None:
    readings = {"monotonic": 0.0, "wall": 10_000.0}
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: readings["monotonic"])
        patch.setattr(time, "time", lambda: readings["wall"])
        clock = _choose_clock("freebsd14")

    for step, monotonic, wall, expected in [
        ("rounding", 1, 10_001.015, 1),
        ("running", 2, 10_002, 2),
        ("suspended for 60 s", 3, 10_063, 63),
        ("wall clock set back", 4, 6_400, 64),
        ("suspended for 30 s after that", 5, 6_431, 95),
    ]:
        readings.update(monotonic=monotonic, wall=wall)
        assert clock() == pytest.approx(expected), step
