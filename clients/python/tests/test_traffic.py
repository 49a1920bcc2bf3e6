"""Holds the resolver to clients/conformance/traffic.json."""

import socket
from collections import Counter
from typing import Any

import pytest
from support import count_steps, eventually, post, shared

from tenure import Client

SERVICES = shared("traffic.json")["services"]
PICKS = 10_000


def register(service: str, row: dict[str, Any]) -> None:
    identity = {"service": service, "id": row["id"], "incarnation": 1}
    registration = {**identity, "ttl_s": 600, "weight": row["weight"]}
    post("/v1/registry/register", registration=registration, health=row["health"][0])

    for health in row["health"][1:]:
        post("/v1/registry/beat", heartbeats=[{**identity, "health": health}])
    for change in row["changes"]:
        post("/v1/registry/set-instance", service=service, id=row["id"], **change)


@pytest.mark.parametrize("case", SERVICES)
def test_picks_follow_traffic_table(db: Client, name: str, case: str) -> None:
    post("/v1/registry/set-policy", service=name, policy={"down": 1})
    for row in SERVICES[case]:
        register(name, row)

    resolver = db.resolve(name)
    counts = Counter(instance.id for _ in range(PICKS) if (instance := resolver.pick()))

    total = sum(row["share"] for row in SERVICES[case])
    expected = {row["id"]: PICKS * row["share"] / total for row in SERVICES[case] if row["share"]}
    assert dict(counts) == pytest.approx(expected, abs=PICKS / 20)


def test_picks_follow_a_change_of_weights(db: Client, name: str) -> None:
    for instance, weight in (("a", 5), ("b", 0)):
        register(name, {"id": instance, "weight": weight, "health": ["HEALTH_PASSING"], "changes": []})
    resolver = db.resolve(name)
    assert resolver.pick() == resolver.all[0]

    post("/v1/registry/set-instance", service=name, id="b", weight=5)
    post("/v1/registry/set-instance", service=name, id="a", weight=0)
    eventually(lambda: [instance.id for instance in resolver.all] == ["b"])
    assert all(resolver.pick() == resolver.all[0] for _ in range(100))


def test_the_steps_of_a_pick_do_not_grow_with_the_service(db: Client, name: str) -> None:
    def steps_with(count: int) -> int:
        for number in range(count):
            register(name, {"id": str(number), "weight": 1, "health": ["HEALTH_PASSING"], "changes": []})
        resolver = db.resolve(name)
        eventually(lambda: len(resolver.all) == count and resolver.pick())
        with count_steps() as steps:
            resolver.pick()
        return len(steps)

    assert steps_with(1) == steps_with(20)


def test_registration_names_this_machine_unless_its_host_is_elsewhere(db: Client, name: str) -> None:
    hostname = socket.gethostname()
    local = ["", "127.0.0.1", f"{hostname}.example"]

    for host in [*local, "203.0.113.9", f"{hostname}0"]:
        with db.register(name, host=host, port=80):
            [instance] = post("/v1/registry/lookup", services={"service": name})["instances"]
        assert instance["registration"].get("machine") == (hostname if host in local else None), host
