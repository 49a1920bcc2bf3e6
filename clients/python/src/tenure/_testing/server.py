"""A real server for the tests of applications."""

import contextlib
import json
import os
import time
from collections.abc import Callable, Sequence
from http.client import HTTPConnection
from typing import Any
from unittest import mock

from .._blocking import Client
from .._connection.responses import Message
from ..errors import Refused, Unavailable
from .holders import local_holders
from .process import POLL, ServerProcess, find_binary

_START_ATTEMPTS = 5
_CALL_TIMEOUT = 60.0
#: Overrides the environment variables, which are meant for another cluster.
_NO_CREDENTIALS = dict.fromkeys(["TENURE_CACERT", "TENURE_CERT", "TENURE_KEY", "TENURE_USER"], "")


class TestServer:
    """A cluster of one member on a free port of 127.0.0.1. Use it with `with`.

    It is removed with its data even if the tests crash.
    """

    #: Keeps pytest from collecting this class.
    __test__ = False

    def __init__(self, *, binary: str | os.PathLike[str] = "", flags: Sequence[str] = ()) -> None:
        """Start the server with these further flags, and wait until it serves.

        `binary` defaults to `TENURED`, or else to the package tenure-server, or else to the PATH.
        """
        if isinstance(flags, str):
            raise TypeError(f"flags must be a list of strings, got {flags!r}")

        self._process = _start(os.fspath(binary) or find_binary(), flags)
        self._clients: list[Client] = []
        #: `HOST:PORT`, for `Client` or `TENURE_ENDPOINTS`.
        self.endpoint = f"127.0.0.1:{self._process.port}"

    def __enter__(self) -> TestServer:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def client(self, **options: Any) -> Client:
        """Return a new client with these options, which is closed with the server."""
        with mock.patch.dict(os.environ, _NO_CREDENTIALS):
            client = Client(self.endpoint, **options)
        self._clients.append(client)
        return client

    def break_lock(self, name: str, reason: str = "broken by a test") -> None:
        """Take a lock from its holders, whose next `check` fails. Successors start without a delay.

        A holder in another process is awaited until it releases the lock or its TTL has passed, and its
        lock delay applies. Raise `Refused` if the lock is not held.
        """

        def inspect() -> Message:
            return self._call("/v1/locks/inspect", {"name": name, "limit": 1000})

        holders = inspect().get("holders", [])
        if not holders:
            raise Refused(f"cannot break lock {name}: it is not held")

        for holder in holders:
            is_local = self._revoke_locally(holder["session_id"], holder["token"], "BROKEN", reason)
            grant = {field: holder[field] for field in ("session_id", "owner_id", "token") if field in holder}
            self._call("/v1/locks/break", {"name": name, **grant, "reason": reason, "skip_delay": is_local})
        tokens = {holder["token"] for holder in holders}
        _wait_while(
            lambda: any(one["token"] in tokens for one in inspect().get("lock", {}).get("revoked", []))
        )

    def depose(self, name: str, reason: str = "deposed by a test") -> None:
        """End the current term of an election, as `break_lock` ends a grant.

        Raise `Refused` if there is no leader.
        """

        def inspect() -> Message:
            return self._call("/v1/elections/leader", {"name": name})

        state = inspect()
        if state.get("vacant"):
            raise Refused(f"cannot depose the leader of {name}: there is none")

        token = state["term"]["token"]
        is_local = self._revoke_locally(state["term"]["leader"]["session_id"], token, "DEPOSED", reason)
        self._call(
            "/v1/elections/depose", {"name": name, "token": token, "note": reason, "skip_delay": is_local}
        )
        _wait_while(lambda: inspect().get("pause") == "REVOCATION")

    def stop(self) -> None:
        """Begin an outage by killing the server. Holders lose their grants if it lasts for their TTL."""
        self._process.kill()

    def start(self) -> None:
        """End an outage, if there is one. The server returns with its port and its data."""
        self._process.start()

    def restart(self) -> None:
        """Kill the server if it runs, and start it again."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Close the clients from `client`, stop the server, and delete its data."""
        try:
            while self._clients:
                self._clients.pop().close()
        finally:
            self._process.remove()

    def _revoke_locally(self, session: str, token: str, cause: str, reason: str) -> bool:
        """Tell the holder of a grant if it is in this process, and return whether it is."""
        holders = local_holders(self.endpoint, [(int(session), int(token))])
        for acquisition in holders:
            acquisition.apply_revocation({"cause": cause, "reason": reason})
        return bool(holders)

    def _call(self, path: str, request: Message) -> Message:
        try:
            with contextlib.closing(HTTPConnection(self.endpoint, timeout=_CALL_TIMEOUT)) as connection:
                connection.request("POST", path, json.dumps(request))
                response = connection.getresponse()
                message: Message = json.load(response)
        except OSError as error:
            raise Unavailable(f"the test server does not respond: {error}") from None

        if response.status != 200:
            raise Refused(message.get("message", response.reason), message.get("code", 0))
        return message


def _start(binary: str, flags: Sequence[str], attempts: int = _START_ATTEMPTS) -> ServerProcess:
    process = ServerProcess(binary, flags)
    try:
        process.start()
    except BaseException as error:
        process.remove()
        # Another process can take the port before the server does.
        if attempts > 1 and "in use" in str(error):
            return _start(binary, flags, attempts - 1)
        raise
    return process


def _wait_while(condition: Callable[[], bool]) -> None:
    while condition():
        time.sleep(POLL)
