"""Calls to a cluster: finds a member that responds, and retries what may be retried."""

import asyncio
import contextlib
import contextvars
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator, Mapping
from typing import Any, NamedTuple

from .. import _clock
from .._callbacks import log
from .._latch import Interrupted, Latch, ignore_error, unless, wait_any
from ..errors import Closed, ClusterChanged, OutcomeUnknown, Refused, Stale, Unavailable, Untrusted
from .backoff import Backoff
from .first_attempt import FirstAttempt
from .following import Follower
from .http import Broken, Connection, NotConnected, Rejected, Silent
from .members import Members
from .options import ATTEMPT_TIMEOUT, Address, Options
from .patience import Patience, awake
from .pool import Pool
from .requests import AUTH_DISABLED, encode
from .responses import Fault, LoginNeeded, Message, Mismatch, PageRefusal, cluster_id_of, decode, revision_of
from .silence import SilenceDetector
from .slots import Slots
from .split import SplitDetector
from .survey import Surveyor
from .timeline import Pin, Timeline

IdleCheck = Callable[[], Awaitable[bool]]

#: Maximum number of concurrent calls, each of which needs a connection. Renewals do not count.
_CALLS_MAX = 32
#: Calls that give something up. They have as many slots of their own, so that no other call delays them.
_RELEASES = {
    "/v1/elections/resign",
    "/v1/locks/release",
    "/v1/registry/deregister",
    "/v1/sessions/close",
    "/v1/sessions/end-acquisitions",
    "/v3/lease/revoke",
}
#: Calls that create something that the client must renew, if necessary at another member.
_OPENINGS = {"/v1/registry/register", "/v1/sessions/open", "/v3/lease/grant"}
#: The stream of a job's runner, which members of version 0.8.0 lack.
SERVE_JOB = "/v1/jobs/serve"
#: Seconds of silence after which a stream with a heartbeat every 10 s is reopened.
_SILENCE_MAX = 13.0
#: Ask the member to end a stream when it has no Raft leader, and to send heartbeats on a watch.
_STREAM_HEADERS = "Grpc-Metadata-Hasleader: true\r\nGrpc-Metadata-Tenure-Heartbeat: true\r\n"
#: Reads, and calls that depend on no earlier state. Only these are repeated in a new cluster.
_STATELESS = {
    "/v1/elections/history",
    "/v1/elections/leader",
    "/v1/jobs/check",
    "/v1/jobs/inspect",
    "/v1/locks/check-token",
    "/v1/locks/inspect",
    "/v1/registry/register",
    "/v1/sessions/open",
    "/v3/kv/range",
    "/v3/kv/txn",
    "/v3/lease/grant",
}


class _Call(NamedTuple):
    """What an attempt shares with its copies. `Cluster.once` explains the fields."""

    timeline: Timeline
    path: str
    message: Message
    timeout: float
    patience: float
    sent: list[float]
    repeat: bool = False
    waits: bool = False


class _Answer(NamedTuple):
    response: Message
    #: When the request was sent that led to this response.
    sent: float


class Cluster:
    """The members of a cluster, and the tasks that use them. Belongs to one event loop."""

    def __init__(self, options: Options, pin: Pin, on_contact: Callable[[bool], None]) -> None:
        """`on_contact` receives whether a member responded, after each attempt."""
        self.options = options
        self.pin = pin
        self.loop = asyncio.get_running_loop()
        self._on_contact = on_contact
        self.members = Members(options, self.spawn, lambda: on_contact(False))
        self.silence = SilenceDetector(self.members, pin, self.spawn)
        self._surveyor = Surveyor(self.members, pin, self.spawn)
        self._follower = Follower(self.members, pin, self.spawn)
        self.split = SplitDetector(self.members, pin, self._follower, self.spawn, self.call)
        self._slots = Slots(_CALLS_MAX)
        self._release_slots = Slots(_CALLS_MAX)
        self._logins: dict[tuple[Pool, Timeline], asyncio.Task[None]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()
        #: Interrupts the calls in progress.
        self.aborted = Latch()
        self.is_closed = False
        #: Why the latest attempt of any call has failed. Empty after a success.
        self.last_failure = ""

    @property
    def address(self) -> Address:
        """The endpoint in use."""
        return self.members.current.address

    def spawn[Result](
        self, work: Coroutine[Any, Any, Result], *, inherits: bool = False
    ) -> asyncio.Task[Result]:
        """Start a task that `close` cancels.

        It may outlive the caller's request, and so gets an empty context. One that calls a function of the
        application `inherits` the context.
        """
        context = contextvars.copy_context() if inherits else contextvars.Context()
        task = context.run(self.loop.create_task, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def slots_for(self, path: str) -> Slots:
        """Return the limit for calls of this path that do not wait at the server."""
        return self._release_slots if path in _RELEASES else self._slots

    def on_success(self, member: Pool, response: Message, duration: float, waits: bool) -> None:
        """Record a successful attempt, from any thread."""
        self.silence.on_success(member, duration, waits)
        if not self.options.ordered_endpoints:
            self._surveyor.on_success(member, response, duration)

    async def close(self) -> None:
        """End all tasks, calls and connections. Later calls work, but keep no connection."""
        self.is_closed = True
        self.aborted.set("the client was closed")
        self.aborted = Latch()
        self.members.close()
        for task in self._tasks:
            task.cancel()

        if self._tasks:
            await asyncio.wait(self._tasks, timeout=ATTEMPT_TIMEOUT)
        # Transports close their sockets in the loop's next iteration.
        await asyncio.sleep(0)

    async def call(
        self,
        path: str,
        message: Message,
        *,
        wait: float = 0.0,
        repeat: bool = True,
        sent: list[float] | None = None,
        timeline: Timeline | None = None,
        first: FirstAttempt | None = None,
    ) -> Message:
        """Send a request until a member responds.

        `wait` is the time for which the server may hold the response. Without `repeat`, a request
        that may have been executed is not sent again. `sent` is as in `once`.
        A request that depends on a `timeline` is sent in no other; `Stale` means that it has ended before.
        The call continues its `first` attempt if that is open.
        """
        first = first if first is not None and first.is_open else None
        if timeline is not None and timeline.ended.reason and first is None:
            raise Stale(f"{timeline.ended.reason}; nothing was written")
        if timeline is None and not (repeat and path in _STATELESS):
            timeline = (first or self.pin).timeline

        give_up = awake() + wait + self.options.timeout - (first.waited if first else 0)
        # A stalled connection, which no probe reveals, must not use up a short time limit.
        patience = min(ATTEMPT_TIMEOUT, self.options.timeout / (2 if self.members.may_be_several else 1))
        # A retry without time for its response would turn a certain failure into an unknown outcome.
        reserve = 0 if repeat else min(self.silence.pace.patience, self.options.timeout / 4)
        aborted = (first or self).aborted
        backoff = Backoff()
        attempts = 0
        latest: Fault | None = None
        may_be_done = False
        failure = f"more than {_CALLS_MAX} calls are in progress"
        foreign: dict[Pool, Fault] = {}
        untrusted: dict[Pool, Fault] = {}
        # A call that waits at the server must not keep others from being sent.
        slots = Slots(1) if wait else self.slots_for(path)

        while True:
            try:
                if first is not None and first.is_open:
                    member = first.member
                    left = give_up - awake()
                    with contextlib.closing(first):
                        limit = wait + patience - first.waited if repeat else left
                        return await self.once(path, message, left, limit, sent, repeat, wait > 0, first)

                admitted = slots.queue()
                try:
                    if not admitted.reason:
                        with Patience(give_up - awake()) as timed_out:
                            await wait_any(admitted, timed_out)
                    if not repeat:
                        # Lets the loop notice connections that members have closed. A request on one
                        # of them would have an unknown outcome for nothing.
                        await asyncio.sleep(0)
                        await asyncio.sleep(0)
                    self._check(timeline, foreign)
                    member = self.members.skip(untrusted)
                    left = give_up - awake()
                    if left <= (reserve if attempts else 0) or aborted.reason or not admitted.reason:
                        break
                    limit = wait + patience if repeat else left
                    return await self.once(path, message, left, limit, sent, repeat, wait > 0)
                finally:
                    slots.leave(admitted)
            except Fault as fault:
                if fault.is_foreign:
                    foreign[member] = fault
                if fault.is_untrusted:
                    untrusted[member] = fault
                self._check(timeline, foreign)
                attempts += 1
                stays = fault.stays
                may_be_done |= fault.may_be_done
                # An attempt that the time limit cuts short says less than the one before it.
                if latest is None or awake() < give_up:
                    latest = fault
                cause = [*foreign.values(), *untrusted.values(), latest][0]
                failure = f"{cause} (after {attempts} attempts)"
                if self._have_all_failed(untrusted):
                    raise (OutcomeUnknown if may_be_done else Untrusted)(str(cause)) from None
                if may_be_done and not repeat:
                    raise OutcomeUnknown(str(fault)) from None

            # Another member is tried without a pause, unless all have failed in turn.
            if stays or attempts % len(self.members.all()) == 0:
                await wait_any(aborted, timeout=min(backoff.pause(), give_up - awake()))
                patience = min(patience * 2, ATTEMPT_TIMEOUT * 2)

        if may_be_done:
            raise OutcomeUnknown(failure)
        raise Closed if aborted.reason else Unavailable(failure)

    async def once(
        self,
        path: str,
        message: Message,
        timeout: float,
        patience: float = math.inf,
        sent: list[float] | None = None,
        repeat: bool = True,
        waits: bool = False,
        first: FirstAttempt | None = None,
    ) -> Message:
        """Make one attempt at the current member. `patience` limits the time without any data.

        With `repeat`, a copy goes to another member if this one falls silent or, if the request `waits`
        for a grant, is left for any reason. `sent` receives the time of each sending, the answered one last.
        If the member does not respond, raise `Fault`, and let later calls go to the next one.
        """
        if path in _OPENINGS:
            self.members.resolve_ahead()

        sent = [] if sent is None else sent
        call = _Call((first or self.pin).timeline, path, message, timeout, patience, sent, repeat, waits)
        answer = await self._send(call, first)
        sent.sort(key=lambda moment: moment == answer.sent)
        if path in _OPENINGS:
            self.split.look()

        self.last_failure = ""
        self._on_contact(True)
        return answer.response

    def stream(
        self,
        path: str,
        request: Message,
        silence: float = _SILENCE_MAX,
        is_idle: IdleCheck | None = None,
        headers: Callable[[], str] = str,
    ) -> contextlib.aclosing[AsyncGenerator[Message]]:
        """Provide the messages of a stream that is reopened whenever it breaks.

        An empty message follows each break and each opening. `request` may be changed for the next
        opening, and `headers` adds lines to each. A stream that is quiet for `silence` seconds is reopened,
        unless `is_idle` returns true.
        Raise `ClusterChanged` when the timeline ends, or if all members are foreign. Raise `Untrusted` only
        if the client has never reached the cluster, as a stream must outlast a change of certificates.
        """
        return contextlib.aclosing(self._messages(path, request, silence, is_idle, headers))

    async def _messages(
        self,
        path: str,
        request: Message,
        silence: float,
        is_idle: IdleCheck | None,
        headers: Callable[[], str],
    ) -> AsyncGenerator[Message]:
        backoff = Backoff()
        timeline = self.pin.timeline
        foreign: dict[Pool, Fault] = {}
        untrusted: dict[Pool, Fault] = {}
        while not self.is_closed:
            self._check(timeline, foreign)
            member = self.members.current
            opened = _clock.now()
            try:
                with contextlib.ExitStack() as cleanup:
                    with self.silence.watch(member):
                        connection = await self._open_stream(
                            member, timeline, path, request, headers(), cleanup
                        )
                    self._on_contact(True)
                    yield {}

                    connection.patience = silence
                    while True:
                        try:
                            line = await connection.read_line()
                        except Silent:
                            if is_idle is not None and await is_idle():
                                continue
                            raise
                        if line.strip() and (message := self._decode(timeline, 200, {}, line)):
                            yield message
            except Fault as fault:
                foreign = {**foreign, member: fault} if fault.is_foreign else {}
                untrusted = {**untrusted, member: fault} if fault.is_untrusted else {}
                if self._have_all_failed(untrusted) and not self.pin.has_contact:
                    raise Untrusted(str(fault)) from None

            if _clock.now() - opened > ATTEMPT_TIMEOUT:
                backoff = Backoff()
            await asyncio.sleep(backoff.pause())
            yield {}
        raise Closed

    async def _open_stream(
        self,
        member: Pool,
        timeline: Timeline,
        path: str,
        request: Message,
        headers: str,
        cleanup: contextlib.ExitStack,
    ) -> Connection:
        token = await self._authenticate(member, timeline, ATTEMPT_TIMEOUT)
        cleanup.enter_context(self._attempt(member, timeline, token))
        # If it took the idle connection, the next call would wait for a handshake.
        connection = await member.open(ATTEMPT_TIMEOUT)
        cleanup.callback(member.give_back, connection, False)
        if self.is_closed or member is not self.members.current:
            raise NotConnected("the client has left this member")
        member.streams.add(connection)

        connection.patience = ATTEMPT_TIMEOUT
        encoded = encode(member, timeline, path, request, token, _STREAM_HEADERS + headers)
        status = await connection.send(encoded)
        self.silence.on_response(member)
        if status != 200:
            try:
                self._decode(timeline, status, connection.headers, await connection.read_all())
            except PageRefusal as page:
                # An older member serves all other calls, so the client must not leave it as in an outage.
                if (status, path) == (404, SERVE_JOB):
                    raise Refused(f"{page}; schedules need a version after 0.8.0 on all members") from None
                raise
        return connection

    async def _send(self, call: _Call, first: FirstAttempt | None = None) -> _Answer:
        member = first.member if first else self.members.current
        give_up = awake() + call.timeout
        with self.silence.watch(member, call.waits, first.waited if first else 0):
            timeout = min(call.timeout, call.patience)
            token = first.token if first else await self._authenticate(member, call.timeline, timeout)
            with self._attempt(member, call.timeline, token):
                return await self._exchange(member, call, token, give_up, first)

    async def _exchange(
        self, member: Pool, call: _Call, token: str, give_up: float, first: FirstAttempt | None = None
    ) -> _Answer:
        """Return the member's response, or that to a copy if it comes first."""
        request = encode(member, call.timeline, call.path, call.message, token)
        obstacles = (self.aborted, call.timeline.ended, member.silenced)
        connection = first.take() if first else await member.take(min(give_up - awake(), call.patience))
        connection.patience = call.patience
        connection.deadline = give_up
        copy: asyncio.Task[_Answer | None] | None = None

        async def send_copy() -> _Answer | None:
            try:
                return await self._send_until_answered(call)
            finally:
                # After a cancellation, the connection may already serve another call.
                if copy is not None:
                    connection.close("the client moved to another member")

        def on_move(_reason: str) -> None:
            nonlocal copy
            if call.repeat and copy is None:
                copy = self.spawn(send_copy())
                copy.add_done_callback(ignore_error)

        unsubscribe = (member.left if call.waits else member.silenced).on_set(on_move)
        try:
            if first is not None:
                # The client may have closed or moved while the attempt was with its caller.
                if first.aborted.reason:
                    connection.close(first.aborted.reason)
                elif member is not self.members.current:
                    on_move("")
                return await self._read_answer(member, connection, call, first.sent, first.waited)

            for obstacle in obstacles:
                if obstacle.reason:
                    raise NotConnected(obstacle.reason)
            call.sent.append(sent := _clock.now())
            connection.write(request)
            return await self._read_answer(member, connection, call, sent)
        except (Broken, Fault, NotConnected) as error:
            if copy is None:
                raise
            if copy.done() and not copy.cancelled() and (answer := copy.result()):
                return answer
            # Whatever this member says, the copy may have been executed.
            raise Fault(str(error), True) from None
        finally:
            unsubscribe()
            if copy is not None:
                copy.cancel()
                copy = None
            member.give_back(connection, not self.is_closed)

    async def _send_until_answered(self, call: _Call) -> _Answer | None:
        """Send copies of a call to the current member until one succeeds, or else return `None`.

        Faults are not reported, because the original attempt is still open and decides the call's
        failure. Its end cancels this task.
        """
        backoff = Backoff()
        while not call.timeline.ended.reason:
            with contextlib.suppress(Fault):
                return await self._send(call)
            await asyncio.sleep(backoff.pause())
        return None

    async def _read_answer(
        self, member: Pool, connection: Connection, call: _Call, sent: float, waited: float = 0.0
    ) -> _Answer:
        started = awake() - waited
        status = await connection.read_status()
        self.silence.on_response(member)
        response = self._decode(call.timeline, status, connection.headers, await connection.read_all())
        self.on_success(member, response, awake() - started, call.waits)
        return _Answer(response, sent)

    def _check(self, timeline: Timeline | None, foreign: dict[Pool, Fault]) -> None:
        """Raise `ClusterChanged` if `timeline` has ended, or if all members were skipped as `foreign`."""
        if timeline is not None and timeline.ended.reason:
            raise ClusterChanged(timeline.ended.reason) from None
        if foreign and self.pin.timeline.stranded:
            raise ClusterChanged(self.pin.timeline.stranded) from None
        if self._have_all_failed(foreign):
            raise ClusterChanged(str(next(iter(foreign.values())))) from None

    def _have_all_failed(self, faults: dict[Pool, Fault]) -> bool:
        return bool(faults) and all(member in faults for member in self.members.all())

    def _decode(self, timeline: Timeline, status: int, headers: Mapping[str, str], body: bytes) -> Message:
        """Return a response, or one message of a stream, only if it belongs to `timeline`."""
        message = decode(status, headers, body)
        self.pin.observe(timeline, cluster_id_of(message), revision_of(message))
        self._follower.inquire(timeline)
        return message

    @contextlib.contextmanager
    def _as_final(self, *, has_login: bool) -> Iterator[None]:
        """Convert the failures whose finality depends on the client: requests to log in, and error pages."""
        try:
            try:
                yield
            except LoginNeeded as error:
                if has_login:
                    raise
                raise error.refusal from None
        except PageRefusal as page:
            if self.pin.has_contact:
                raise Fault(str(page), True) from None
            raise Refused(str(page)) from None

    @contextlib.contextmanager
    def _attempt(self, member: Pool, timeline: Timeline, token: str) -> Iterator[None]:
        """Convert the failures that a retry can cure into `Fault`, and prepare that retry."""
        try:
            with self._as_final(has_login=bool(self.options.user)):
                yield
        except LoginNeeded:
            if timeline.token == token:
                timeline.token = None
            raise
        except (NotConnected, Broken, Fault) as error:
            fault = error if isinstance(error, Fault) else Fault(str(error), isinstance(error, Broken))
            if isinstance(fault, Mismatch):
                member.is_suspect = True
                if fault.may_be_done:
                    timeline.ignorers[member] = fault
                self._follower.consider(timeline, fault)
                if not timeline.ended.reason:
                    fault = self.pin.rejection(fault.cluster_id, may_be_done=fault.may_be_done)

            if timeline.ended.reason:
                # Behind a proxy, streams may still lead to the previous cluster.
                member.close_streams(timeline.ended.reason)
            elif not fault.stays:
                log.debug("request to %s failed: %s", member.address.text, error)
                self.members.leave_failed(member)

            self.last_failure = f"{member.address.text}: {fault}"
            if type(error) is Broken and not self.pin.has_contact:
                self.last_failure += _advice(member)
            raise Fault(
                self.last_failure,
                fault.may_be_done,
                stays=fault.stays,
                is_foreign=fault.is_foreign,
                is_untrusted=isinstance(error, Rejected),
            ) from None

    async def _authenticate(self, member: Pool, timeline: Timeline, timeout: float) -> str:
        """Return the auth token. Concurrent calls share one login, which outlives their time limits."""
        if timeline.token is not None or not self.options.user:
            return timeline.token or ""

        login = self._logins.get((member, timeline))
        if login is None or login.done():
            login = self._logins[member, timeline] = self.spawn(self._log_in(member, timeline))
            login.add_done_callback(ignore_error)
        with Patience(min(timeout, ATTEMPT_TIMEOUT)) as timed_out, contextlib.suppress(Interrupted):
            await unless(asyncio.wait([login]), timed_out, member.silenced)

        with self._attempt(member, timeline, ""):
            if timeline.token is None:
                if not login.done() or login.cancelled():
                    raise NotConnected("no response to the authentication request")
                login.result()
        return timeline.token or ""

    async def _log_in(self, member: Pool, timeline: Timeline) -> None:
        name, _, password = self.options.user.partition(":")
        credentials = {"name": name, "password": password}
        call = _Call(timeline, "/v3/auth/authenticate", credentials, math.inf, ATTEMPT_TIMEOUT * 2, [])
        try:
            with self._as_final(has_login=False):
                response = (await self._exchange(member, call, "", math.inf)).response
            self.pin.has_logged_in = True
        except Broken as error:
            # The calls that wait for this login were not sent.
            raise Fault(str(error), False) from None
        except Fault as fault:
            fault.may_be_done = False
            raise
        except Refused as error:
            if "authentication is not enabled" not in str(error):
                raise
            response = {"token": AUTH_DISABLED}
        timeline.token = response.get("token", "")


def _advice(member: Pool) -> str:
    """Return what to check if an endpoint accepts connections, but has never responded in HTTP/1.1."""
    advice = "; check that this is a client port, not a peer port or a proxy only for gRPC"
    return advice if member.address.is_tls else f"{advice}, and whether it needs TLS (`ca` or TENURE_CACERT)"
