"""The text form of guards: `KEY=TOKEN` with a percent-encoded key, several joined by commas."""

import re
from base64 import b64encode
from urllib.parse import unquote_to_bytes

from .._connection.responses import Message

#: A token of 0 is refused, as its condition would hold once the grant has ended.
_GUARD = re.compile(r"((?:[A-Za-z0-9._~/-]|%[0-9A-Fa-f]{2})+)=\+?0*([1-9][0-9]{0,18})")
#: The server's limits.
_GUARDS_MAX = 64
_BYTES_MAX = 8 << 10
_TOKEN_MAX = (1 << 63) - 1


def parse_guard(text: str) -> list[Message]:
    """Return the conditions that hold while the grants last. Raise `ValueError` for an invalid text."""
    if len(text) > _BYTES_MAX or text.count(",") >= _GUARDS_MAX:
        raise ValueError(f"invalid guard: the limits are {_GUARDS_MAX} grants and {_BYTES_MAX} bytes")

    compares = []
    for part in text.split(","):
        match = _GUARD.fullmatch(part.strip())
        if match is None or int(match[2]) > _TOKEN_MAX:
            raise ValueError(f"invalid guard {part!r}: expected KEY=TOKEN; pass the grant's guard unchanged")

        key = b64encode(unquote_to_bytes(match[1])).decode()
        compares.append({"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": match[2]})
    return compares
