"""Jobs whose schedule the cluster stores. The server offers work that is due to one runner at a time."""

import contextlib
import os
import socket
import traceback
from collections.abc import Iterator

from .. import _clock
from .._connection.cluster import SERVE_JOB, Cluster
from .._connection.hints import is_denial
from .._connection.responses import Message
from .._holder.scope import Scope, Scopes
from .._latch import Interrupted, Latch, unless, wait_any
from .._warnings import warn
from ..errors import Busy, Closed, Error, Refused, Untrusted
from .once import Job

#: Seconds of silence after which the stream, which has a heartbeat every 30 s, is reopened.
_SILENCE_MAX = 39.0
#: Seconds of the pause after a refusal that an operator or an upgrade can end.
_REFUSAL_PAUSE = 5.0
#: Number of breaks and openings without a response that is reported as an outage.
_BREAKS_REPORTED = 8
_INVALID_ARGUMENT = 3


class Runner:
    """One call of `Lock.serve`. Leaving its `with` block closes the stream, from any thread."""

    def __init__(self, scopes: Scopes, name: str, schedule: Message) -> None:
        scopes.shutdown.check()
        self._scopes = scopes
        self._name = name
        self._request = {"name": name, "schedule": schedule, "host": socket.gethostname(), "pid": os.getpid()}
        self._scope: Scope | None = None
        #: The latest offer, which replaces any that has arrived during the same run.
        self._offer: Message = {}
        self._offered = Latch()
        self._ended = Latch()
        self._error: Exception | None = None

    def __enter__(self) -> Runner:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._ended.set("ended")
        # The error is also logged, because the application may never await the runner's task.
        if isinstance(error, Exception):
            warn(f"no longer serving job {self._name}: {error}")

    async def next(self) -> Job | None:
        """Wait for an offer, through any outage. Return `None` once the client ends."""
        if self._scope is None:
            self._scope = self._scopes.open()
            self._scope.follow(self._listen_until_end(self._scope))

        ends = (self._ended, self._scope.closed, self._scopes.shutdown.begun)
        await wait_any(self._offered, *ends)
        if self._error is not None:
            raise self._error
        if any(end.reason for end in ends):
            return None

        self._offered = Latch()
        return Job(self._scopes, self._name, {"offer": self._offer}, 0, self._scope)

    @contextlib.contextmanager
    def outlasting(self, job: Job) -> Iterator[None]:
        """Log the errors of a job's start and of its work. Only a denied start ends the runner."""
        try:
            yield
        except Exception as error:
            if job.has_started:
                warn(f"job {self._name} has failed: {''.join(traceback.format_exception(error)).strip()}")
            elif _is_denied(error):
                raise
            elif not isinstance(error, (Busy, Closed)):
                warn(f"cannot start job {self._name}, which stays due: {error}")

    async def _listen_until_end(self, scope: Scope) -> None:
        try:
            await unless(self._listen(scope.cluster), self._ended, scope.closed, scope.shutdown.begun)
        except Interrupted, Closed:
            pass
        except Exception as error:
            self._error = error
        finally:
            self._ended.set("ended")

    async def _listen(self, cluster: Cluster) -> None:
        """Open stream after stream, also in a recovered cluster. Raise an error that no retry can cure."""
        while True:
            timeline = cluster.pin.timeline
            try:
                await self._read_stream(cluster)
            except Error as error:
                is_invalid = isinstance(error, Refused) and error.code == _INVALID_ARGUMENT
                if (
                    is_invalid
                    or _is_denied(error)
                    or isinstance(error, (Closed, Untrusted))
                    or timeline.stranded
                ):
                    raise
                if not timeline.ended.reason:
                    warn(f"cannot wait for the slots of job {self._name}; retrying: {error}")
                    await wait_any(timeline.ended, timeout=_REFUSAL_PAUSE)

    async def _read_stream(self, cluster: Cluster) -> None:
        """Handle responses until the server asks for another stream."""
        request = self._request
        request["unix_ms"] = _clock.wall_ms()
        breaks = 0

        async with cluster.stream(SERVE_JOB, request, _SILENCE_MAX) as responses:
            async for response in responses:
                # An empty message precedes each reopening, which therefore sends the current time.
                request["unix_ms"] = _clock.wall_ms()
                breaks = 0 if response else breaks + 1
                if breaks == _BREAKS_REPORTED:
                    warn(f"cannot wait for the slots of job {self._name}; retrying: {cluster.last_failure}")

                if int(response.get("declared_in", 0)):
                    request["declared_in"] = response["declared_in"]
                if warning := response.get("warning"):
                    warn(f"job {self._name}: {warning}")
                if "offer" in response:
                    self._offer = response["offer"]
                    self._offered.set("offered")
                if response.get("last"):
                    return


def schedule_of(
    cron: str, time_zone: str | None, start_within: _clock.Duration | None, retries: int
) -> Message:
    """Return the arguments of `Lock.serve` as the server's schedule, which only the server validates."""
    start_within_s = _clock.whole_seconds("start_within", start_within or 0)
    return {"cron": cron, "time_zone": time_zone or "", "start_within_s": start_within_s, "retries": retries}


def _is_denied(error: Exception) -> bool:
    return isinstance(error, Refused) and is_denial(error.code, str(error), has_logged_in=True)
