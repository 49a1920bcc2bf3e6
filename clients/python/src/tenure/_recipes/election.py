"""Elections: becomes a candidate, and leads for a term."""

import asyncio
import contextlib
import functools
import math
import secrets
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Unpack

from .. import _clock, _failures
from .._callbacks import log
from .._clock import Duration
from .._connection.backoff import Backoff, despite_outage
from .._connection.hints import is_denial
from .._connection.responses import Message
from .._connection.split import TWO_CLUSTERS
from .._holder.acquisition import Acquisition, acquire
from .._holder.holder import HolderSession, with_identity
from .._holder.scope import Scope, Scopes
from .._latch import Interrupted, Latch, schedule, unless, wait_any
from .._warnings import warn, warn_if_dropped
from ..errors import (
    Busy,
    Closed,
    Deadlock,
    Error,
    Lost,
    OutcomeUnknown,
    Refused,
    Stale,
    Unavailable,
    Untrusted,
)
from .feed import Feed
from .held import Held, Holding, enclosing
from .observer import Event, Leader, leader_of, observe
from .options import CandidateOptions
from .rank import FinalRankFunction, LiveRank, RankFunction, fields_of, interval_of

#: Seconds below which a term counts as having ended at once.
_BRIEF_TERM = 1.0
#: Seconds of the first and the longest pause after a refusal or a failed term.
_PAUSE_MIN = 1.0
_PAUSE_MAX = 5.0
#: Seconds that the first reading of a rank may take even if the candidate's wait is shorter.
_FIRST_READING_MIN = 2.0
_RESIGNED = "it resigned"


@dataclass(frozen=True)
class Candidate:
    """A candidate that waits to be elected."""

    id: str
    value: str
    priority: int
    rank: int
    labels: Mapping[str, str]
    #: It cannot be elected for now, for example because its rank function declines.
    ineligible: bool = False


class Election:
    """A named election."""

    def __init__(self, scopes: Scopes, name: str) -> None:
        self.name = name
        self._scopes = scopes
        self._stopped = Latch()
        self._latest_term: Acquisition | None = None

    @property
    def is_leader(self) -> bool:
        """Whether a term that was won through this object is valid. Sends no request."""
        return self._latest_term is not None and not self._latest_term.should_stop()

    async def leader(self) -> Leader | None:
        """Return who leads, or `None`."""
        response = await self._scopes.call("/v1/elections/leader", {"name": self.name})
        return None if response.get("vacant") else leader_of(response["term"])

    async def candidates(self) -> list[Candidate]:
        """Return the waiting candidates, in the order in which they would be elected."""
        response = await self._scopes.call("/v1/elections/leader", {"name": self.name, "detail": True})
        return [
            Candidate(
                id=one["id"],
                value=one.get("value", ""),
                priority=int(one.get("priority", 0)),
                rank=int(one.get("rank", 0)),
                labels=one.get("labels", {}),
                ineligible=bool(one.get("ineligible")),
            )
            for one in response.get("candidates", [])
        ]

    async def replicas(self) -> list[str]:
        """Return the IDs that `tenure policy election --replicas` has listed."""
        response = await self._scopes.call("/v1/elections/leader", {"name": self.name, "detail": True})
        return list(response.get("policy", {}).get("replicas", {}).get("ids", []))

    def lead(
        self,
        value: str = "",
        *,
        id: str = "",
        priority: int = 0,
        rank: int | RankFunction = 0,
        final_rank: FinalRankFunction | None = None,
        labels: Mapping[str, str] | None = None,
        wait: Duration | None = None,
    ) -> Candidacy:
        """Stand for election. `async with` waits until elected, and resigns at the end of its body.

        The greatest priority wins, then the greatest rank, then whoever stood first. After `wait`
        seconds, the candidate withdraws and raises `Busy`. Candidates with one ID lead in turn.

        An exception that leaves the body records the term as failed, unless it follows a loss or a request
        to stop. A cancellation, `KeyboardInterrupt` and a successful `SystemExit` are not failures.

        If `rank` is a function, it is called every third of the TTL while the candidate waits, and
        twice a second during a vacancy. If it returns `None`, raises an exception or takes longer than
        a third of the TTL, the candidate is ineligible. Unless it is a coroutine, it keeps one thread.
        A warning is logged once if a call takes more than half of the election's settling period.

        An election with a quorum waits for final ranks. `final_rank` receives the ended epoch, stops
        following that term for good, and returns the rank within 60 s. It may be called again for the same
        epoch, and never runs beside `rank`, which must be a function and is also its default. A candidate
        with `final_rank` is ineligible while the election has no quorum.
        """
        if final_rank is not None and not (callable(rank) and callable(final_rank)):
            raise TypeError(f"final_rank and rank must both be functions, got {final_rank!r} and {rank!r}")
        if final_rank is not None and not id:
            warn(f"{self.name}: pass an id, or two processes of one replica count twice for the quorum")

        identity = id or f"{socket.gethostname()}-{secrets.token_hex(4)}"
        candidate = Candidate(identity, value, priority, 0 if callable(rank) else rank, dict(labels or {}))
        live_rank = LiveRank(self.name, rank, final_rank) if callable(rank) else None
        return Candidacy(self, candidate, wait, live_rank)

    async def run(
        self,
        lead: Callable[[Term], Awaitable[object]],
        value: str = "",
        *,
        retry_failed: bool = False,
        **candidate: Unpack[CandidateOptions],
    ) -> None:
        """Call `lead` for each term, until `stop` or the client's end. Returning from it resigns.

        The other arguments are those of `Election.lead`. The candidate stands again after a lost term, an
        outage, a full quota or queue, or a second cluster among the endpoints. Without `wait`, it also
        outlasts a missing permission, and a refused login if an earlier one has succeeded. An exception of
        `lead` is only logged if it follows a loss or a request to stop or hand over. Others fail the term
        and, except for a loss or an outage, are raised. With `retry_failed`, they are logged instead.
        The pause is 1 to 5 s after a refusal or a failed term, and up to 1 s after a term below a second.
        """
        candidacy = self.lead(value, **candidate)
        retry = Retry(candidacy, retry_failed)
        while retry.begin():
            try:
                async with candidacy as term:
                    retry.on_elected(term._acquisition)
                    await lead(term)
            except Exception as error:
                if not retry.outlasts(error):
                    raise
            await retry.pause()

    def stop(self) -> None:
        """End all candidacies of this object for good: `run` returns, and `lead` raises `Lost`.

        A leader is asked to stop, and resigns when its block has ended. Safe to call from any thread.
        """
        self._stopped.set("the election was stopped")

    def observe(self) -> Feed[Event]:
        """Yield each term and each vacancy once and in order, from the current one on.

        After a restore of the cluster, continue from its current term, whose epoch may be smaller.
        """
        return Feed(self._scopes, functools.partial(observe, self.name))


class Retry:
    """Decides whether a `run` loop continues."""

    def __init__(self, candidacy: Candidacy, retry_failed: bool) -> None:
        candidacy._mark_used()
        candidacy._stands_again = True
        self._retry_failed = retry_failed
        election = candidacy._election
        self._name = election.name
        shutdown = election._scopes.shutdown
        shutdown.check()
        # The loop must not reopen a client that is closed between two terms.
        candidacy._scope = election._scopes.open()
        self._ends = (election._stopped, candidacy._scope.closed, shutdown.begun)
        self._pin = election._scopes.pin
        self._backoff = Backoff()
        self._wait = math.inf if candidacy._wait is None else candidacy._wait
        self._give_up = math.inf
        #: Whether an error comes from the candidacy rather than from the application's function.
        self._is_standing = False
        self._was_refused = False
        self._elected = -math.inf
        self._term: Acquisition | None = None
        #: The latest pause after a refusal or a failed term, until a term ends without a failure.
        self._setback = 0.0
        #: The kinds of errors that were reported since the last term.
        self._reported: set[object] = set()

    def begin(self) -> bool:
        """Start an attempt to be elected. Return false if the loop is over."""
        if not self._is_standing:
            self._is_standing = True
            self._give_up = _clock.now() + self._wait
        return not self.is_over

    @property
    def is_over(self) -> bool:
        """Whether the election was stopped or the client closed."""
        return any(end.reason for end in self._ends)

    def on_elected(self, term: Acquisition) -> None:
        """Record that the application's function starts."""
        self._is_standing = False
        self._elected = _clock.now()
        self._term = term
        self._reported.clear()

    def outlasts(self, error: Exception) -> bool:
        """Log an error, and return false if it must end the loop."""
        self._was_refused = isinstance(error, Refused)
        if self._is_temporary(error) or (self.is_over and isinstance(error, Closed)):
            if not self.is_over:
                self._report(error)
            return True

        # Nobody may await the loop's task, so its end is logged too.
        was_stopped = not self._is_standing and self._term is not None and self._term.was_stopped
        is_retried = self._retry_failed and not self._is_standing
        event = (
            "the work has stopped"
            if was_stopped
            else "the work has failed"
            if is_retried
            else "no longer campaigning"
        )
        warn(f"{event} in election {self._name}: {type(error).__name__}: {error}")
        return was_stopped or is_retried

    async def pause(self) -> None:
        """Wait before the next candidacy, also after a brief term: each costs the cluster several writes."""
        await wait_any(*self._ends, timeout=self._next_pause())

    def _next_pause(self) -> float:
        if self._is_standing and not self._was_refused:
            return self._backoff.pause()
        if self._is_standing or (self._term is not None and self._term.failure):
            self._setback = min(max(2 * self._setback, _PAUSE_MIN), _PAUSE_MAX)
            return min(self._setback, self._give_up - _clock.now()) if self._is_standing else self._setback

        self._setback = 0
        if _clock.now() - self._elected < _BRIEF_TERM:
            return self._backoff.pause()
        self._backoff = Backoff()
        return 0

    def _is_temporary(self, error: Exception) -> bool:
        if self._is_standing and self._pin.timeline.stranded and not self.is_over:
            return False
        has_time = _clock.now() < self._give_up
        if self._is_standing and self._wait > 0 and not has_time and not self.is_over:
            return False

        if isinstance(error, Untrusted):
            # Settings that have worked before may work again, for example after a certificate's renewal.
            return self._pin.has_contact
        if isinstance(error, Refused) and self._is_standing:
            if error.reason in ("QUOTA", "QUEUE_FULL", TWO_CLUSTERS):
                return has_time
            return self._wait == math.inf and is_denial(error.code, str(error), self._pin.has_logged_in)
        return isinstance(error, (Lost, Stale, Unavailable, OutcomeUnknown))

    def _report(self, error: Exception) -> None:
        text = f"campaigning again in election {self._name}: {error}"
        if not self._is_standing or isinstance(error, (Lost, Stale)):
            log.warning("%s", text)
            return

        # The cluster does not know of this candidate, so only this process can tell an operator.
        kind = (error.reason or str(error)) if isinstance(error, Refused) else type(error)
        if kind not in self._reported:
            self._reported.add(kind)
            warn(text)


class Term(Held):
    """A term that this process leads."""

    def __init__(self, acquisition: Acquisition, name: str) -> None:
        super().__init__(acquisition)
        #: Number of the term.
        self.epoch = int(acquisition.grants[0]["epoch"])
        self._name = name
        self._sequence = 0

    def on_handover(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with the successor's ID when a planned switchover asks for it.

        The leader must then resign. Without a callback, a handover is a request to stop, like a shutdown.
        If the leader resigns in time, the successor leads in the same revision.
        """
        self._acquisition.listen(callback)

    async def proclaim(self, value: str) -> None:
        """Publish a new value for this leader. Raise `Stale` if the term has ended."""
        self._sequence += 1
        request = {"name": self._name, "token": self.token, "seq": self._sequence, "value": value}
        scopes = self._acquisition.scopes
        response = await scopes.call("/v1/elections/proclaim", request, timeline=self.session.timeline)
        if response.get("outcome") == "NOT_CURRENT":
            raise Stale("the term is over; nothing was proclaimed")

    async def resign(self, *, failed: bool = False) -> None:
        """End the term, and record whether its work has `failed`.

        Call it when the work has stopped, also after a loss. A block in another task first gets 2 s to end.
        """
        await self._resign(failed, asyncio.current_task())

    async def _resign(self, failed: bool, caller: object) -> None:
        if failed and self.remaining:
            self._acquisition.failure = "the work failed"
        await self._acquisition.release(_RESIGNED, caller)


class Candidacy(Holding[Term]):
    """A candidate that stands while its `async with` waits or runs."""

    def __init__(
        self,
        election: Election,
        candidate: Candidate,
        wait: Duration | None,
        live_rank: LiveRank | None = None,
    ) -> None:
        super().__init__()
        self._election = election
        self._candidate = candidate
        self._live_rank = live_rank
        self._wait = None if wait is None else _clock.to_seconds(wait)
        #: The only scope to stand in, if any.
        self._scope: Scope | None = None
        self._stands_again = False
        self._mark_used = warn_if_dropped(self, f"`lead` in election {election.name}")

    async def stand(self) -> Term:
        """Wait until elected. If the task is cancelled, the candidate withdraws."""
        task = asyncio.current_task()
        return await self._acquire(enclosing(task), task)

    async def _acquire(self, around: Iterable[Acquisition], caller: object, for_block: bool = False) -> Term:
        self._mark_used()
        election = self._election
        scopes = election._scopes
        for outer in around:
            is_same_cluster = set(outer.scopes.options.addresses) & set(scopes.options.addresses)
            if isinstance(outer, _Campaign) and outer.name == election.name and is_same_cluster:
                text = f"campaigning in {outer.subject} would deadlock: this thread or task leads it"
                raise Deadlock(text, name=election.name)

        def create(session: HolderSession) -> _Campaign:
            campaign = _Campaign(election, self._candidate, self._live_rank, session)
            campaign._request["stands_again"] = self._stands_again
            return campaign

        scope = self._scope or scopes.open()
        campaign = await acquire(
            scope, create, scopes.ttl, self._wait, scopes.shutdown.begun, election._stopped
        )
        log.info("leading election %s with token %d", election.name, campaign.token)
        election._latest_term = campaign
        campaign.hand_to(caller, around, for_block)
        return Term(campaign, election.name)


class _Campaign(Acquisition):
    # A term never ends by itself.
    gets_grace = False

    def __init__(
        self, election: Election, candidate: Candidate, live_rank: LiveRank | None, session: HolderSession
    ) -> None:
        super().__init__(election._scopes, session, f"election {election.name}")
        self.name = election.name
        self._key = (election.name, candidate.id)
        self._identity = {"name": election.name, "session_id": session.id, "candidate_id": candidate.id}
        self._request = {
            **self._identity,
            "priority": candidate.priority,
            "rank": candidate.rank,
            "labels": with_identity(candidate.labels),
            "value": candidate.value,
            "answers_questions": True,
        }
        self._live_rank = live_rank
        #: Set once the server has confirmed the candidacy.
        self._entered = Latch()

        unsubscribe = election._stopped.on_set(self._on_stop)
        self.stopped.on_set(lambda _: unsubscribe())

        #: The leader was asked to stop or to hand over, which the server must learn.
        self._stopping = Latch()
        self._stopping.on_set(lambda _: schedule(self.cluster.loop, self._start_report))
        self.stop_request.on_set(self._stopping.set)

    def _on_stop(self, reason: str) -> None:
        (self.loss if self.acquirer is None else self.stop_request).set(reason)

    def _on_request(self, detail: str) -> None:
        request = self._stopping if self._listeners else self.stop_request
        request.set(f"a handover to {detail or 'another candidate'} was requested")

    def _start_report(self) -> None:
        if self.token and not (self.stopped.reason or self.may_have_successor or self.cluster.is_closed):
            self._spawn(self._report_stopping())

    async def _report_stopping(self) -> None:
        request = {"name": self.name, "stopping_token": self.token}
        report = despite_outage(lambda: self.call("/v1/elections/update-candidate", request))
        try:
            await unless(report, self.session.loss)
        except Refused as error:
            log.warning("cannot report that the leader of %s is stopping: %s", self.subject, error)
        except Error, Interrupted:
            # The term or the client has ended.
            pass

    async def request(self, give_up: float) -> list[Message]:
        await self._take_turn(give_up)
        if self._live_rank is None:
            return await self._stand(give_up)

        live_rank = self._live_rank
        self.stopped.on_set(lambda _: live_rank.worker.rest())
        taken = _clock.now()
        timeout = min(interval_of(self.session.deadline.ttl), max(give_up - taken, _FIRST_READING_MIN))
        first = await live_rank.read(timeout)
        self._request.update(fields_of(first), live_rank=True, needs_quorum=live_rank.final is not None)

        async def report() -> None:
            # The server would ignore an update that overtakes the candidacy.
            await self._entered.wait()
            await live_rank.report(self, self._identity, first, taken)

        reporting = self.cluster.spawn(report(), inherits=True)
        try:
            return await self._stand(give_up)
        finally:
            reporting.cancel()

    def on_error(self, error: BaseException) -> None:
        is_handing_over = self._request_seen is not None and self._listeners
        was_asked_to_stop = self.stop_request.reason or self._is_shutting_down or is_handing_over
        if was_asked_to_stop or not self.remaining:
            has_resigned_unasked = self._stopping.reason == _RESIGNED and not self.is_running
            self.was_stopped = not has_resigned_unasked
        elif failure := _failures.describe(error):
            self.failure = failure

    async def _stand(self, give_up: float) -> list[Message]:
        while True:
            response = await self._send("/v1/elections/stand", self._request, give_up)
            if not response:
                continue
            self._entered.set("entered")
            if reason := response.get("ineligible_reason"):
                warn(f"candidate {self._key[1]} cannot be elected in {self.name}: it {reason}")

            is_leading = response.get("outcome") == "LEADING"
            if not is_leading and _clock.now() >= give_up:
                leader = leader_of(response.get("term", {}))
                text = f"{self.name}: not elected in time" + (f"; {leader.id} leads" if leader.id else "")
                raise Busy(text, name=self.name, leader=leader if leader.id else None)

            if is_leading:
                return [{**response["term"], "guard": response["guard"]}]
            if term := await self._wait_for_report(give_up):
                return [term]

    async def _take_turn(self, give_up: float) -> None:
        """Wait until no other candidacy of the session has this ID, as the server knows only one."""
        candidacies = self.session.candidacies
        while (other := candidacies.setdefault(self._key, self)) is not self:
            # One that is only being ended must not fail a short wait.
            least = self.cluster.options.timeout if other.stopped.reason else 0
            if not await wait_any(other.ended, timeout=max(give_up - _clock.now(), least)):
                text = f"{self.name}: this client already has a candidate with the ID {self._key[1]}"
                raise Busy(text, name=self.name)
        self.ended.on_set(lambda _: candidacies.pop(self._key))

    async def _release(self) -> bool:
        request = {"name": self.name, "token": self.token}
        if self.failure:
            request.update(failed=True, note=self.failure)

        response = await self.call("/v1/elections/resign", request)
        return response.get("outcome") == "RESIGNED"

    async def _end_in_any_state(self) -> None:
        if self.failure:
            with contextlib.suppress(Refused):
                await self._release()
        await super()._end_in_any_state()
