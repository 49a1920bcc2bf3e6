"""What to do after an error: the server's retry hints, or a fallback for proxies and etcd.

No other module decides on a retry by a code or a text. clients/conformance/retries.json has the samples.
"""

from collections.abc import Mapping
from typing import NamedTuple

HERE = "here"
ELSEWHERE = "elsewhere"
LOGIN = "login"
NEVER = "never"

_PERMISSION_DENIED = 7
_UNAUTHENTICATED = 16
#: CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, ABORTED, INTERNAL and UNAVAILABLE.
_CODES_INTERRUPTED = (1, 2, 4, 10, 13, 14)
_TEXTS_LOGIN = ("invalid auth token", "user name is empty", "revision of auth store is old")
_TEXTS_LOGIN_REFUSED = (*_TEXTS_LOGIN, "etcdserver: authentication failed", "HTTP status 401")
_TEXTS_NOT_SERVED = (
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: rpc not supported for learner",
)
_REASONS_NOT_SERVED = ("NO_LEADER", "OVERLOADED", "NO_QUORUM", "NOT_SERVING")


class Hint(NamedTuple):
    """Where a failed call may be retried, and whether it may have been executed."""

    retry: str
    may_be_done: bool


def read_hint(fields: Mapping[str, object]) -> Hint | None:
    """Return the hint in response headers or in the error of a stream, if this version knows it."""
    retry = fields.get("tenure-retry")
    if retry not in (HERE, ELSEWHERE, LOGIN, NEVER):
        return None
    return Hint(str(retry), fields.get("tenure-executed") != "no")


def infer_from_error(code: int, text: str, reason: str) -> Hint:
    """Return the fallback for a gRPC status."""
    if code == _UNAUTHENTICATED or any(part in text for part in _TEXTS_LOGIN):
        return Hint(LOGIN, False)
    if text in _TEXTS_NOT_SERVED or reason in _REASONS_NOT_SERVED:
        return Hint(ELSEWHERE, False)
    return Hint(ELSEWHERE, True) if code in _CODES_INTERRUPTED else Hint(NEVER, False)


def is_denial(code: int, text: str, has_logged_in: bool) -> bool:
    """Return whether a member or a proxy has refused a permission, or a login that has worked before."""
    if code == _UNAUTHENTICATED or any(part in text for part in _TEXTS_LOGIN_REFUSED):
        return has_logged_in
    return code == _PERMISSION_DENIED or "HTTP status 403" in text


def infer_from_page(status: int) -> Hint:
    """Return the fallback for an HTTP response that carries no gRPC status."""
    if status == 401:
        return Hint(LOGIN, False)
    is_final = 300 <= status < 500 and status not in (408, 429)
    return Hint(NEVER, False) if is_final else Hint(ELSEWHERE, True)
