"""Replays clients/conformance/retries.json for each kind of request."""

import asyncio
import contextlib
import json
from typing import Any

import pytest
from support import PATIENCE, shared

from tenure import OutcomeUnknown, Refused, Stale, aio
from tenure._holder.deadline import Deadline

SAMPLES = shared("retries.json")
LOGIN = "/v3/auth/authenticate"
PATHS = {
    "read": "/v3/kv/range",
    "write": "/v3/kv/put",
    "login": LOGIN,
    "renewal": "/v3/lease/keepalive",
    "watch": "/v3/watch",
    "resolver": "/v1/registry/watch",
}
#: A valid response to each of these requests.
SUCCESS = {"header": {"revision": 2}, "token": "t", "TTL": 600, "events": [{"kv": {}}], "snapshot_end": {}}


def response(status: int, headers: dict[str, str], body: object) -> bytes:
    head = "".join(f"{name.title()}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.0 {status} Any\r\n{head}\r\n{json.dumps(body)}\n".encode()


def failure(sample: dict[str, Any], is_in_stream: bool) -> bytes:
    if "status" in sample:
        return response(sample["status"], {}, "a page")

    hints = sample.get("metadata", {})
    details = [{"reason": sample.get("reason", "")}]
    error = {"code": sample["code"], "message": sample["message"], "details": details}
    return response(200, {}, {"error": {**error, **hints}}) if is_in_stream else response(400, hints, error)


async def reaction(sample: dict[str, Any], kind: str, user: str) -> str:
    """Let the first of two members fail one request, and return what the client does next."""
    failed_at: list[object] = []
    retries: asyncio.Queue[str] = asyncio.Queue()

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            path = (await reader.readuntil(b"}")).split()[1].decode()
            member = writer.get_extra_info("sockname")
            if path == PATHS[kind] and not failed_at:
                failed_at.append(member)
                return writer.write(failure(sample, kind == "watch"))

            # On a slow machine, the probe for replaced clusters may come before the retry.
            if failed_at and path != "/v1/members/probe":
                place = "here" if member in failed_at else "elsewhere"
                retries.put_nowait("login" if path == LOGIN != PATHS[kind] else place)
            writer.write(response(200, {}, SUCCESS))

    async with contextlib.AsyncExitStack() as cleanup:
        servers = [await asyncio.start_server(respond, "127.0.0.1", 0) for _ in range(2)]
        for server in servers:
            cleanup.callback(server.close)
        endpoints = [f"127.0.0.1:{server.sockets[0].getsockname()[1]}" for server in servers]
        db = await cleanup.enter_async_context(aio.Client(endpoints, user=user, timeout=PATIENCE))

        requests = {
            "read": lambda: db.kv.get("k"),
            "write": lambda: db.kv.put("k", "v"),
            "login": lambda: db.kv.put("k", "v"),
            "renewal": lambda: db.lease(600),
            "watch": lambda: db.kv.watch("k", revision=1).__anext__(),
            "resolver": lambda: db.resolve("web"),
        }
        try:
            await requests[kind]()
        except Refused, Stale:
            return "never"
        except OutcomeUnknown:
            return "unknown"
        return await asyncio.wait_for(retries.get(), PATIENCE)


@pytest.mark.parametrize(("kind", "user"), [*((kind, "app:example") for kind in PATHS), ("read", "")])
def test_the_client_follows_each_hint(kind: str, user: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._connection.backoff.Backoff.pause", lambda _: 0.001)
    monkeypatch.setattr(Deadline, "beat_at", lambda *_: 0)
    # A move after silence would be taken for the reaction to the hint.
    monkeypatch.setattr("tenure._connection.silence._PATIENCE_MIN", PATIENCE)

    for sample in SAMPLES["errors"] + SAMPLES["proxy_pages"]:
        expected = sample["retry"]
        if expected == "login" and (kind == "login" or not user):
            expected = "never"
        elif expected == "never" and kind == "renewal":
            # Only its deadline ends a lease.
            expected = "here"
        elif expected != "never" and kind == "write" and sample["executed"] == "unknown":
            expected = "unknown"

        assert asyncio.run(reaction(sample, kind, user)) == expected, sample
