"""Encodes requests."""

import json

from .pool import Pool
from .responses import Message
from .timeline import Timeline

#: Stands for the token of a client that logged in while authentication was disabled.
AUTH_DISABLED = "authentication disabled"
_JSON = json.JSONEncoder(separators=(",", ":"), check_circular=False)


def encode(
    member: Pool, timeline: Timeline, path: str, message: Message, token: str, headers: str = ""
) -> bytes:
    """Return the HTTP request. Each of the further `headers` must end with CRLF."""
    body = _JSON.encode(message).encode()
    head = f"POST {path} HTTP/1.1\r\nHost: {member.address.host_header}\r\nContent-Length: {len(body)}\r\n"
    # An older member lacks the newest fields.
    head += "Prefer: handling=lenient\r\n"
    if timeline.cluster_id:
        head += f"Grpc-Metadata-Tenure-Cluster-Id: {timeline.cluster_id:x}\r\n"
    if token == AUTH_DISABLED:
        # Once it is enabled, the server asks for a login instead of using the client's certificate.
        head += "Grpc-Metadata-Tenure-Has-Password: true\r\n"
    elif token:
        head += f"Authorization: {token}\r\n"
    return f"{head}{headers}\r\n".encode() + body
