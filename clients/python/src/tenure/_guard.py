"""The text form of guards: `KEY=TOKEN` with a percent-encoded key, several joined by commas."""

from __future__ import annotations

import re
from base64 import b64encode
from urllib.parse import unquote_to_bytes

from ._responses import Message

#: A token of 0 is refused, as its condition would hold once the grant has ended.
_GUARD = re.compile(r"((?:[A-Za-z0-9._~/-]|%[0-9A-Fa-f]{2})+)=([1-9][0-9]*)")


def parse_guard(text: str) -> list[Message]:
    """Return the conditions that hold while the grants last. Raise `ValueError` for an invalid text."""
    compares = []
    for part in text.split(","):
        match = _GUARD.fullmatch(part.strip())
        if match is None:
            raise ValueError(f"invalid guard {part!r}: expected KEY=TOKEN; pass the grant's guard unchanged")

        key = b64encode(unquote_to_bytes(match[1])).decode()
        compares.append({"key": key, "target": "CREATE", "result": "EQUAL", "create_revision": match[2]})
    return compares
