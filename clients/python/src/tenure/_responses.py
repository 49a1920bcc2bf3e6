"""Decodes responses, and classifies failures by whether a retry can help."""

from __future__ import annotations

import json
import re
from typing import Any

from .errors import Compacted, Lost, Refused, Stale

#: A decoded JSON object, as a request or a response.
Message = dict[str, Any]

#: Codes of gRPC.
_CANCELLED, _UNKNOWN, _DEADLINE, _NOT_FOUND, _FAILED_PRECONDITION = 1, 2, 4, 5, 9
_ABORTED, _OUT_OF_RANGE, _INTERNAL, _UNAVAILABLE = 10, 11, 13, 14
#: The server reports by these texts and reasons that a request was not executed.
_NOT_DONE = ("etcdserver: no leader", "etcdserver: too many requests")
_REASONS_NOT_DONE = ("NO_LEADER", "OVERLOADED", "NO_QUORUM", "NOT_SERVING")
#: A learner executes nothing, and a voter must be asked. The code differs between etcd's versions.
_LEARNER = "etcdserver: rpc not supported for learner"
#: After these texts, logging in again helps.
_LOGIN_NEEDED = ("invalid auth token", "user name is empty", "revision of auth store is old")


class Fault(Exception):
    """One attempt failed, and another one may succeed."""

    def __init__(
        self, text: str, may_be_done: bool, *, is_foreign: bool = False, is_untrusted: bool = False
    ) -> None:
        super().__init__(text)
        #: The call may have been executed.
        self.may_be_done = may_be_done
        #: The member belongs to a cluster that the client does not follow.
        self.is_foreign = is_foreign
        #: The member's certificate failed verification.
        self.is_untrusted = is_untrusted


class Mismatch(Fault):
    """A member has refused a request that named another cluster ID than its own."""

    def __init__(self, text: str, metadata: Message) -> None:
        super().__init__(text, False)
        self.cluster_id = int(metadata.get("cluster_id", "0"), 16)
        self.revision = int(metadata.get("revision", 0))


def needs_login(error: Exception) -> bool:
    """Return whether the request was refused for a missing or expired auth token."""
    return any(text in str(error) for text in _LOGIN_NEEDED)


def cluster_id_of(response: Message) -> int:
    """Return the cluster ID in the header of a response, or 0."""
    return int(response.get("header", {}).get("cluster_id", 0))


def revision_of(response: Message) -> int:
    """Return the revision in the header of a response, or 0."""
    return int(response.get("header", {}).get("revision", 0))


def decode(status: int, body: bytes) -> Message:
    """Return a response or one message of a stream. Raise the error that it stands for, if any."""
    try:
        return _interpret(status, body)
    except (ValueError, TypeError, AttributeError, LookupError, OverflowError, RecursionError):
        # No member sends such a body: it is not JSON, or its values have other types.
        raise _proxy_error(status, body) from None


def _interpret(status: int, body: bytes) -> Message:
    message = json.loads(body)
    failure = message["error"] if isinstance(message.get("error"), dict) else message
    if status != 200 or failure is not message:
        is_grpc = failure.get("code", failure.get("grpc_code")) in range(1, 17)
        raise _error_of(failure) if is_grpc else _proxy_error(status, body)

    result: Message = message.get("result", message)
    if result.get("canceled") and not result.get("compact_revision"):
        # A watch reports errors, including an expired auth token, in a regular message.
        raise Refused(str(result.get("cancel_reason", "the server ended the watch")))

    # Raise here if the header is malformed, so that callers can rely on it.
    cluster_id_of(result)
    revision_of(result)
    return result


def _proxy_error(status: int, body: bytes) -> Exception:
    words = re.sub(r"<[^>]*>", " ", body[:400].decode(errors="replace")).split()
    text = f"HTTP status {status}: {' '.join(words)[:200]}"
    if status == 413:
        return Refused(f"{text}; send less data, or raise the proxy's limit for request bodies")
    if status in (408, 429):
        return Fault(text, False)
    return Refused(text) if 300 <= status < 500 else Fault(text, True)


def _error_of(told: Message) -> Exception:
    code, text = int(told.get("code") or told.get("grpc_code") or 0), str(told.get("message", ""))
    details = told.get("details") or [{}]
    reason = str(details[0].get("reason", ""))
    if text == _LEARNER:
        return Fault(text, False)
    if code in (_UNAVAILABLE, _UNKNOWN) and (text in _NOT_DONE or reason in _REASONS_NOT_DONE):
        return Fault(text, False)
    if code in (_UNAVAILABLE, _UNKNOWN, _DEADLINE, _CANCELLED, _INTERNAL, _ABORTED):
        return Fault(text, True)
    if code == _OUT_OF_RANGE and "has been compacted" in text:
        return Compacted(text, code, reason)
    if code == _FAILED_PRECONDITION and (reason == "STALE_TOKEN" or text.startswith("tenure: the guard")):
        return Stale(text)
    if code == _FAILED_PRECONDITION and reason == "CLUSTER_CHANGED":
        return Mismatch(text, details[0].get("metadata", {}))
    if code == _NOT_FOUND and reason == "SESSION_GONE":
        return Lost(text)
    return Refused(text, code, reason)
