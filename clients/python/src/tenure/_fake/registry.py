"""The service registry of the fake server."""

from collections.abc import AsyncGenerator

from .._connection.responses import Message
from .keys import Keys


class Registry(Keys):
    """Instances, which never expire."""

    def __init__(self) -> None:
        super().__init__()
        self._instances: dict[tuple[str, str], Message] = {}

    async def _v1_registry_set_instance(self, request: Message) -> Message:
        instance = self._instances.get((request["service"], request["id"]))
        if instance is None:
            return {"outcome": "NOT_REGISTERED"}

        if instance.get("drain") != request.get("drain"):
            if request["if_revision"] != instance["mod_revision"]:
                return {"outcome": "CHANGED", "instance": instance}
            instance["drain"] = request.get("drain")
            self._record_change(instance)
        return {"outcome": "SET", "instance": instance}

    def _record_change(self, instance: Message) -> None:
        self._revision += 1
        instance["mod_revision"] = self._revision
        self._notify()

    async def _v1_registry_register(self, request: Message) -> Message:
        own = request["registration"]
        instance = {"registration": own, "weight": own.get("weight", 100), "health": request.get("health")}
        self._instances[own["service"], own["id"]] = instance
        self._record_change(instance)
        return {"outcome": "REGISTERED", "instance": instance, "ttl_s": str(own.get("ttl_s") or 15)}

    async def _v1_registry_beat(self, request: Message) -> Message:
        results = []
        for beat in request["heartbeats"]:
            instance = self._instances.get((beat["service"], beat["id"]))
            if instance:
                instance["health"] = beat.get("health", instance["health"])
            results.append({"outcome": "ALIVE" if instance else "NOT_REGISTERED"})
        self._notify()
        return {"results": results}

    async def _v1_registry_deregister(self, request: Message) -> Message:
        self._instances.pop((request["service"], request["id"]), None)
        self._notify()
        return {"outcome": "DEREGISTERED"}

    async def _v1_registry_watch(self, request: Message) -> AsyncGenerator[Message]:
        service = request["services"]["service"]

        async def follow() -> AsyncGenerator[Message]:
            told: list[Message] | None = None
            while True:
                able = ("HEALTH_PASSING", "HEALTH_WARNING")
                known = [
                    dict(instance)
                    for (name, _), instance in self._instances.items()
                    if name == service and instance["health"] in able and not instance.get("drain")
                ]
                if known != told:
                    yield {"snapshot_part": {"instances": known}}
                    yield {"snapshot_end": {"revision": str(self._revision)}}
                    told = known
                    continue
                await self._changed.wait()

        return follow()
