"""Sets an election's quorum through the HTTP API, for a reader who has not run `tenure policy`."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import urllib.request
from http.client import HTTPException
from typing import Any


def ensure_quorum(election: str, quorum: int) -> None:
    """Set the quorum unless there is one. With TLS or authentication, only say how to set it."""
    for endpoint in os.environ.get("TENURE_ENDPOINTS", "127.0.0.1:2379").split(","):
        with contextlib.suppress(OSError, HTTPException):
            policy = call_policy(endpoint, name=election)
            if not int(policy.get("quorum", 0)):
                policy = call_policy(endpoint, name=election, set={**policy, "quorum": quorum})
            if int(policy.get("quorum", 0)):
                return

    command = f"tenure policy election {election} --quorum {quorum}"
    logging.warning("cannot verify the quorum; no node is promoted unless you have run `%s`", command)


def call_policy(endpoint: str, **request: object) -> dict[str, Any]:
    url = endpoint if "://" in endpoint else f"http://{endpoint}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/v1/elections/policy", json.dumps(request).encode(), timeout=3) as response:
        return dict(json.load(response).get("policy", {}))
