"""A countdown keeps the loop's timer from one start to the next, which must not change its duration."""

import asyncio

import pytest
from support import PATIENCE

from tenure._connection.patience import Countdown
from tenure._latch import Latch, wait_any


def restart(first: float, second: float, timeout: float) -> str:
    """Return which start has ended within `timeout` seconds, if any."""

    async def main() -> str:
        countdown = Countdown()
        ended = Latch()
        countdown.start(first, lambda: ended.set("first"))
        countdown.stop()

        countdown.start(second, lambda: ended.set("second"))
        await wait_any(ended, timeout=timeout)
        countdown.close()
        return ended.reason

    return asyncio.run(main())


@pytest.mark.parametrize("first", [0, 3600])
def test_a_restart_ends_whenever_the_earlier_timer_is_due(first: float) -> None:
    assert restart(first, 0.05, PATIENCE) == "second"


def test_the_earlier_timer_does_not_end_a_part_of_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._connection.patience._PARTS", 1)
    assert restart(0, 3600, 0.05) == ""
