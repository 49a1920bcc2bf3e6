"""Keeps the rank and eligibility of a waiting candidate equal to what a function returns.

"Live ranks" in docs/internals/holder-protocol.md specifies this module.
"""

import functools
import itertools
import math
import operator
from collections.abc import Awaitable, Callable
from typing import Any

from .. import _clock
from .._callbacks import log
from .._connection.responses import Message
from .._holder.acquisition import Acquisition
from .._latch import Interrupted, Latch, wait_any
from .._warnings import warn
from .._worker import Worker
from ..errors import Decline, Error

RankFunction = Callable[[], int | Awaitable[int | None] | None]
FinalRankFunction = Callable[[int], int | Awaitable[int | None] | None]
#: A rank, or the reason of an ineligible candidate, which may be empty.
Reading = int | str

#: Seconds that the function for a final rank may take.
FINAL_READING_MAX = 60.0
#: Seconds between two readings while the election is vacant.
_VACANT_INTERVAL = 0.5
#: Seconds up to which a reading suits any settling period.
_QUICK_READING = 0.5
_RANKS = range(-(2**63), 2**63)
#: Shared by all candidacies, so that a delayed update cannot block those of a later one.
_sequence = itertools.count(1)


def interval_of(ttl: float) -> float:
    """Return the seconds between two readings during a term, which also limit each reading."""
    return ttl / 3


def fields_of(reading: Reading) -> Message:
    """Return the fields of a request for a reading. An ineligible one leaves the rank as it is."""
    if isinstance(reading, str):
        return {"ineligible": True, "decline_reason": reading}
    return {"ineligible": False, "rank": reading}


class LiveRank:
    """An application's rank functions, with the state that outlasts a candidacy."""

    def __init__(self, election: str, function: RankFunction, final: FinalRankFunction | None) -> None:
        self._election = election
        self._function = function
        self.final = final
        self.worker = Worker()
        self._is_failing = False
        self._was_too_slow = False
        #: The latest update got no response, so it may have been applied, or may be later.
        self._is_in_doubt = False

    async def read(self, timeout: float, final: RankFunction | None = None) -> Reading:
        """Take a reading. It is ineligible if the function declines, fails or exceeds `timeout` seconds."""
        try:
            result = await self.worker.call(final or self._function, timeout)
            reading: Reading = "" if result is None else _to_rank(result)
        except Decline as decline:
            self._is_failing = False
            return str(decline)
        except Interrupted:
            cause = f"has not returned after {timeout:.1f} s"
        except Exception as error:
            cause = f"failed with {error!r}"
        else:
            self._is_failing = False
            return reading

        if not self._is_failing:
            self._is_failing = True
            kind = "final rank" if final else "rank"
            warn(f"ineligible in election {self._election}: the {kind} function {cause}")
        return ""

    async def report(self, campaign: Acquisition, identity: Message, first: Reading, taken: float) -> None:
        """Send changes until cancelled. The candidate stands with the reading `first` of the time `taken`."""
        interval = interval_of(campaign.session.deadline.ttl)
        vacancy = _Vacancy()
        observing = campaign.cluster.spawn(vacancy.observe(campaign, self._election))
        sent = first
        # The ended epoch for which `sent` is final.
        final_for: int | None = None
        # The latest question that has arrived since a reading began.
        asked = 0

        def on_question(number: int) -> None:
            nonlocal asked
            asked = number
            vacancy.began.set("a transfer has asked for the rank")

        campaign.on_question = on_question
        try:
            while True:
                pause = min(interval, _VACANT_INTERVAL) if vacancy.is_open else interval
                await wait_any(vacancy.began, timeout=taken + pause - _clock.now())
                if vacancy.began.reason:
                    vacancy.began = Latch()
                question, asked = asked, 0

                awaited = await self._awaited_epoch(campaign)
                taken = _clock.now()
                is_new_report = False
                if awaited is not None and awaited != final_for:
                    reading = await self._read_final(awaited, interval)
                    is_new_report = isinstance(reading, int)
                    final_for = awaited if is_new_report else None
                else:
                    reading = await self._read_ordinary(campaign, interval)
                    if reading != sent and final_for is not None:
                        # The update withdraws the report, so the next reading is due at once.
                        final_for = None
                        taken = -math.inf

                if reading != sent or is_new_report or self._is_in_doubt or question:
                    await self._update(campaign, {**identity, "question": question}, reading, final_for)
                    sent = reading
        finally:
            campaign.on_question = None
            observing.cancel()

    async def _awaited_epoch(self, campaign: Acquisition) -> int | None:
        """Return the ended epoch if the election is known to wait for final ranks."""
        try:
            response = await campaign.call("/v1/elections/leader", {"name": self._election})
        except Error as error:
            log.info("cannot tell whether election %s waits for final ranks: %s", self._election, error)
            return None
        return int(response.get("term", {}).get("epoch", 0)) if response.get("awaits_reports") else None

    async def _read_final(self, ended_epoch: int, interval: float) -> Reading:
        if self.final is None:
            return await self.read(interval)
        return await self.read(FINAL_READING_MAX, functools.partial(self.final, ended_epoch))

    async def _read_ordinary(self, campaign: Acquisition, interval: float) -> Reading:
        began = _clock.now()
        reading = await self.read(interval)

        took = _clock.now() - began
        if isinstance(reading, int) and took > _QUICK_READING and not self._was_too_slow:
            campaign.cluster.spawn(self._warn_if_too_slow(campaign, took))
        return reading

    async def _warn_if_too_slow(self, campaign: Acquisition, took: float) -> None:
        try:
            response = await campaign.call("/v1/elections/leader", {"name": self._election, "detail": True})
        except Error:
            # The next slow reading asks again.
            return

        # If the leader fails during a reading, that one and the next must end within the period.
        needed = math.ceil(2 * took)
        policy = response.get("policy", {})
        settle = 0 if int(policy.get("quorum", 0)) else int(policy.get("settle_s", 0))
        if 0 < settle < needed and not self._was_too_slow:
            self._was_too_slow = True
            warn(
                f"reading the rank for election {self._election} took {took:.1f}s, so an outdated rank may"
                f" decide; run `tenure policy election {self._election} --settle {needed}s`"
            )

    async def _update(
        self, campaign: Acquisition, identity: Message, reading: Reading, ended_epoch: int | None
    ) -> None:
        request = {**identity, **fields_of(reading), "seq": next(_sequence)}
        if ended_epoch is not None:
            request["ended_epoch"] = ended_epoch

        self._is_in_doubt = True
        try:
            await campaign.call("/v1/elections/update-candidate", request)
        except Error as error:
            log.info("cannot update the rank in election %s: %s", self._election, error)
        else:
            self._is_in_doubt = False


class _Vacancy:
    """Whether an election is vacant, as far as its stream of events has shown."""

    def __init__(self) -> None:
        self.is_open = False
        #: Set when a vacancy is reported. Its reader replaces it.
        self.began = Latch()

    async def observe(self, campaign: Acquisition, election: str) -> None:
        """Follow the election until cancelled, or until the stream fails for good."""
        try:
            async with campaign.cluster.stream("/v1/elections/observe", {"name": election}) as events:
                async for event in events:
                    if "vacant" in event:
                        self.is_open = True
                        self.began.set("the election is vacant")
                    elif "started" in event:
                        self.is_open = False
        except Error as error:
            self.is_open = False
            log.warning("cannot observe election %s, so ranks may be late in a vacancy: %s", election, error)


def _to_rank(result: Any) -> int:
    # In `is_healthy and position`, false must not count as the rank 0.
    if isinstance(result, bool) or not hasattr(result, "__index__") or operator.index(result) not in _RANKS:
        raise ValueError(f"a rank must be a signed 64-bit integer or None, got {result!r}")
    return operator.index(result)
