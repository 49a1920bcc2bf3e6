"""Decodes responses, and classifies failures by whether a retry can help."""

import json
import re
from collections.abc import Mapping
from typing import Any

from ..errors import Compacted, Error, Lost, Refused, Stale
from .hints import HERE, LOGIN, NEVER, Hint, infer_from_error, infer_from_page, read_hint

#: A decoded JSON object, as a request or a response.
Message = dict[str, Any]

_JSON = json.JSONDecoder()
#: Codes of gRPC.
_NOT_FOUND, _FAILED_PRECONDITION, _OUT_OF_RANGE = 5, 9, 11


class Fault(Exception):
    """One attempt failed, and another one may succeed."""

    def __init__(
        self,
        text: str,
        may_be_done: bool,
        *,
        stays: bool = False,
        is_foreign: bool = False,
        is_untrusted: bool = False,
    ) -> None:
        super().__init__(text)
        #: The call may have been executed.
        self.may_be_done = may_be_done
        #: The next attempt goes to the same member.
        self.stays = stays
        #: The member belongs to a cluster that the client does not follow.
        self.is_foreign = is_foreign
        #: One side has rejected the TLS handshake.
        self.is_untrusted = is_untrusted


class Mismatch(Fault):
    """A member has another cluster ID than a request named. etcd executes that request nevertheless."""

    def __init__(self, text: str, metadata: Message, may_be_done: bool = False) -> None:
        super().__init__(text, may_be_done)
        self.cluster_id = int(metadata.get("cluster_id", "0"), 16)
        #: The member's cluster replaces the one that the request named.
        self.is_successor = "successor" in metadata


class LoginNeeded(Fault):
    """A request lacked a valid auth token."""

    def __init__(self, refusal: Error, may_be_done: bool) -> None:
        super().__init__(str(refusal), may_be_done, stays=True)
        #: The error for a client that cannot log in.
        self.refusal = refusal


class PageRefusal(Refused):
    """A proxy's error page. It means an outage if the client has reached its cluster before."""


def cluster_id_of(response: Message) -> int:
    """Return the cluster ID in the header of a response, or 0."""
    return int(response.get("header", {}).get("cluster_id", 0))


def revision_of(response: Message) -> int:
    """Return the revision in the header of a response, or 0."""
    return int(response.get("header", {}).get("revision", 0))


def decode(status: int, headers: Mapping[str, str], body: bytes, *, has_header: bool = True) -> Message:
    """Return a response or one message of a stream. Raise the error that it stands for, if any."""
    try:
        return _interpret(status, headers, body, has_header)
    except ValueError, TypeError, AttributeError, LookupError, OverflowError, RecursionError:
        # No member sends such a body: it is not JSON, or its values have other types.
        raise _proxy_error(status, headers, body) from None


def _interpret(status: int, headers: Mapping[str, str], body: bytes, has_header: bool) -> Message:
    message = _JSON.decode(body.decode())
    failure = message["error"] if isinstance(message.get("error"), dict) else message
    if status != 200 or failure is not message:
        is_grpc = failure.get("code", failure.get("grpc_code")) in range(1, 17)
        raise _error_of(failure, headers) if is_grpc else _proxy_error(status, headers, body)

    # Every field is optional, so a proxy's JSON page would pass for an empty response.
    if has_header and "header" not in message and "result" not in message:
        raise _proxy_error(status, headers, body)

    result: Message = message.get("result", message)
    if result.get("canceled") and not result.get("compact_revision"):
        # A watch reports errors, including an expired auth token, in a regular message.
        raise _error_of({"message": result.get("cancel_reason", "the server ended the watch")}, {})

    # Raise here if the header is malformed, so that callers can rely on it.
    cluster_id_of(result)
    revision_of(result)
    return result


def _follow(hint: Hint, refusal: Error) -> Exception:
    """Return a `Fault` if the hint allows a retry, and otherwise `refusal`."""
    if hint.retry == NEVER:
        return refusal
    if hint.retry == LOGIN:
        return LoginNeeded(refusal, hint.may_be_done)
    return Fault(str(refusal), hint.may_be_done, stays=hint.retry == HERE)


def _proxy_error(status: int, headers: Mapping[str, str], body: bytes) -> Exception:
    words = re.sub(r"<[^>]*>", " ", body[:400].decode(errors="replace")).split()
    text = f"HTTP status {status}: {' '.join(words)[:200]}"
    if status == 413:
        return Refused(f"{text}; send less data, or raise the proxy's limit for request bodies")
    if hint := read_hint(headers):
        return _follow(hint, Refused(text))
    return _follow(infer_from_page(status), PageRefusal(text))


def _error_of(told: Message, headers: Mapping[str, str]) -> Exception:
    code, text = int(told.get("code") or told.get("grpc_code") or 0), str(told.get("message", ""))
    details = told.get("details") or [{}]
    reason = str(details[0].get("reason", ""))
    if code == _FAILED_PRECONDITION and reason == "CLUSTER_CHANGED":
        return Mismatch(text, details[0].get("metadata", {}))

    hint = read_hint(told) or read_hint(headers) or infer_from_error(code, text, reason)
    return _follow(hint, _refusal(code, text, reason))


def _refusal(code: int, text: str, reason: str) -> Error:
    if code == _OUT_OF_RANGE and "has been compacted" in text:
        return Compacted(text, code, reason)
    if code == _FAILED_PRECONDITION and reason == "STALE_TOKEN":
        return Stale(text)
    if code == _NOT_FOUND and reason == "SESSION_GONE":
        return Lost(text)
    return Refused(text, code, reason)
