#!/usr/bin/env python3
"""Registers services `nCOUNT` with so many instances, at the member on this machine."""

from __future__ import annotations

import http.client
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor

CONNECTIONS = 8


def connect() -> http.client.HTTPConnection:
    """Connect to the member, once it serves."""
    while True:
        connection = http.client.HTTPConnection("127.0.0.1", 2379, timeout=30)
        try:
            connection.request("GET", "/health")
            if connection.getresponse().read().startswith(b'{"health":"true"'):
                return connection
        except OSError:
            pass
        time.sleep(0.1)


def register(count: int, first: int) -> None:
    """Register every eighth instance of a service, from the first one on."""
    connection = connect()
    for number in range(first, count, CONNECTIONS):
        host = f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"
        endpoints = [{"host": host, "port": 80}]
        registration = {"service": f"n{count}", "id": host, "incarnation": 1, "ttl_s": 3600, "endpoints": endpoints}
        connection.request("POST", "/v1/registry/register", json.dumps({"registration": registration}))
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        answer.read()


with ThreadPoolExecutor(CONNECTIONS) as pool:
    for count in map(int, sys.argv[1:]):
        list(pool.map(register, [count] * CONNECTIONS, range(CONNECTIONS)))
