"""Sets an election's replicas through the HTTP API, for a reader who has not run `tenure policy`."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import urllib.request
from http.client import HTTPException
from typing import Any


def ensure_replicas(election: str, replicas: list[str]) -> None:
    """List the replicas unless that is done. With TLS or authentication, only say how to do it."""
    command = f"tenure policy election {election} --replicas {','.join(replicas)}"

    for endpoint in os.environ.get("TENURE_ENDPOINTS", "127.0.0.1:2379").split(","):
        with contextlib.suppress(OSError, HTTPException):
            policy = call_policy(endpoint, name=election)
            if "replicas" not in policy:
                policy = call_policy(endpoint, name=election, set={**policy, "replicas": {"ids": replicas}})

            listed = sorted(policy.get("replicas", {}).get("ids", []))
            if listed == replicas:
                return
            if listed:
                raise SystemExit(f"this example works only with three replicas; run `{command}`")

    logging.warning("cannot verify the replicas; no node is promoted unless you have run `%s`", command)


def call_policy(endpoint: str, **request: object) -> dict[str, Any]:
    url = endpoint if "://" in endpoint else f"http://{endpoint}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"{url}/v1/elections/policy", json.dumps(request).encode(), timeout=3) as response:
        return dict(json.load(response).get("policy", {}))
