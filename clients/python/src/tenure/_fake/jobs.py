"""Scheduled jobs of the fake server: periods in UTC, named slots, and manual runs."""

from collections import Counter
from collections.abc import AsyncGenerator

from .. import _clock
from .._connection.responses import Message
from .grants import Grants
from .keys import Refusal


class Jobs(Grants):
    """The latest run of each job."""

    def __init__(self) -> None:
        super().__init__()
        self._runs: dict[str, Message] = {}
        #: The number of manual runs that each job still has to start.
        self._manual_runs: Counter[str] = Counter()

    async def _v1_jobs_serve(self, request: Message) -> AsyncGenerator[Message]:
        return self._offers(request["name"], request["schedule"]["cron"])

    async def _offers(self, name: str, cron: str) -> AsyncGenerator[Message]:
        while True:
            changed = self._changed
            if self._manual_runs[name] and not (name in self._locks and self._locks[name].holders):
                # Runners return an offer unchanged, so it can carry the expression to the start.
                yield {"offer": {"cron": cron}}
            await changed.wait()

    async def _v1_jobs_inspect(self, request: Message) -> Message:
        run = self._runs.get(request["name"])
        if run and run["state"] == "RUNNING" and not self._is_holder(request["name"], run["token"]):
            run["state"] = "INTERRUPTED"
        return {"run": run} if run else {}

    async def _v1_jobs_check(self, request: Message) -> Message:
        trigger = request["trigger"]
        if trigger["time_zone"] not in ("", "UTC"):
            raise Refusal(12, f"the fake server lacks the time zone {trigger['time_zone']}; use TestServer")
        if "cron" in trigger:
            raise Refusal(12, "the fake server cannot evaluate crontab expressions; use TestServer")

        period = trigger["period_s"]
        slot = trigger["slot"] if "slot" in trigger else trigger["unix_ms"] // 1000 // period * period
        latest = await self._v1_jobs_inspect(request)
        run = latest.get("run")

        if run is None or run["slot"] < slot:
            outcome = "DUE"
        elif run["slot"] > slot or run["state"] == "SUCCEEDED" or not trigger["retry"]:
            outcome = "DONE"
        else:
            outcome = "RUNNING" if run["state"] == "RUNNING" else "DUE"
        return {**latest, "outcome": outcome, "slot": slot, "slot_end": slot + period if period else 0}

    async def _v1_jobs_start(self, request: Message) -> Message:
        self._require_holder(request)
        name = request["name"]
        if "offer" not in request:
            check = await self._v1_jobs_check(request)
            kind = {"period_s": request["trigger"]["period_s"]}
        else:
            outcome = "DUE" if self._manual_runs[name] else "DONE"
            self._manual_runs -= Counter([name])
            check = {**await self._v1_jobs_inspect(request), "outcome": outcome, "slot": int(_clock.wall())}
            kind = {"manual": True, "cron": request["offer"]["cron"]}
        last = check.get("run", {})

        if check["outcome"] == "DUE":
            self._runs[name] = {
                **{field: request[field] for field in ("host", "pid", "token")},
                "state": "RUNNING",
                "slot": check["slot"],
                **kind,
                "attempt": last["attempt"] + 1
                if last.get("slot") == check["slot"] and "trigger" in request
                else 1,
                "started_unix_ms": int(_clock.wall() * 1000),
                "last_success_unix_ms": last.get("last_success_unix_ms"),
            }
        run = self._runs[name]
        return {"started": run["token"] == request["token"], "run": run}

    async def _v1_jobs_finish(self, request: Message) -> Message:
        self._require_holder(request)
        run = self._runs.get(request["name"], {})
        if run.get("token") != request["token"]:
            raise Refusal(5, f"job {request['name']} has no run with token {request['token']}")

        run["finished_unix_ms"] = int(_clock.wall() * 1000)
        if "error" in request:
            run.update(state="FAILED", error=request["error"])
        else:
            run.update(state="SUCCEEDED", last_success_unix_ms=run["finished_unix_ms"])
        return {"run": run}

    def _is_holder(self, name: str, token: int) -> bool:
        return any(place.token == token for place in self._locks[name].holders)

    def _require_holder(self, request: Message) -> None:
        if not self._is_holder(request["name"], request["token"]):
            raise Refusal(9, "the grant has ended", "STALE_TOKEN")
