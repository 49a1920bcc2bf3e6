"""An application that stands for election with a library's loop, or under `tenure elect`."""

import asyncio
import dataclasses
import itertools
import shlex
from pathlib import Path

from holders.drivers import CliClient, Client, LibraryClient, Process
from holders.history import Event, now

#: The defaults of systemd: `RestartSec`, `StartLimitBurst` and `StartLimitIntervalSec`.
RESTART_PAUSE = 0.1
START_BURST = 5
START_INTERVAL = 10
#: Seconds that no run reaches.
NEVER = 3600


@dataclasses.dataclass(frozen=True)
class Candidacy:
    """The fields of the drivers' command `stand`."""

    election: str
    priority: int = 0
    #: Seconds after which the work of each term fails.
    fails_after: int = NEVER
    #: Unless 0, the result of both the rank function and the final one, which declines if it is negative.
    final_rank: int = 0
    #: A library's loop stands again after a failure, and so must never end.
    retry_failed: bool = False


class Application:
    def __init__(self, client: Client, candidacy: Candidacy, home: Path) -> None:
        self.client = client
        self.candidacy = candidacy
        self.id = client.name
        self.history = client.history
        self.epochs_file = home / f"{self.id}.epochs"
        self.epochs_file.touch()
        self.supervisor = asyncio.create_task(self.supervise())

    def working_term(self) -> Event | None:
        """Return the event `enter` of the work that runs now."""
        events = self.history.of(self.id, "enter", "exit", "done")
        return events[-1] if events and events[-1].kind == "enter" else None

    def ended_epochs(self) -> set[int]:
        """Return the arguments of the final readings so far."""
        if isinstance(self.client, CliClient):
            return set(map(int, self.epochs_file.read_text().split()))
        return {event.token for event in self.history.of(self.id, "final")}

    async def supervise(self) -> None:
        """Restart the application as systemd does. A library's loop may end only if its work fails."""
        ends_at_failure = self.candidacy.fails_after != NEVER and not self.candidacy.retry_failed
        may_end = isinstance(self.client, CliClient) or ends_at_failure
        for count in itertools.count(1):
            recent = [one for one in self.history.of(self.id, "start") if one.time > now() - START_INTERVAL]
            if len(recent) >= START_BURST or (count > 1 and not may_end):
                return

            self.history.note("start", job=self.id)
            self.start()
            while len(self.history.of(self.id, "done")) < count:  # noqa: ASYNC110 (a history cannot notify)
                await asyncio.sleep(RESTART_PAUSE)

    def start(self) -> None:
        if isinstance(self.client, LibraryClient):
            self.client.driver.send(
                "stand", client=self.id, job=self.id, **dataclasses.asdict(self.candidacy)
            )
        else:
            self.client.processes.append(Process(self.command(), self.on_line, self.on_exit))

    def command(self) -> list[str]:
        assert isinstance(self.client, CliClient)
        candidacy = self.candidacy
        flags = [f"--id={self.id}", f"--ttl={self.client.ttl}s", f"--priority={candidacy.priority}"]
        flags += [f"--{name}={value}" for name, value in self.client.access.settings().items()]
        if candidacy.final_rank:
            record = f"echo $TENURE_ENDED_EPOCH >> {shlex.quote(str(self.epochs_file))}"
            output = candidacy.final_rank if candidacy.final_rank > 0 else "decline: no data"
            flags.append(f"--rank-command={record}; echo {output}")

        work = f"echo @enter $TENURE_TOKEN; sleep {candidacy.fails_after}; exit 1"
        return [*self.client.command, "elect", candidacy.election, *flags, "--", "sh", "-c", work]

    def on_line(self, line: str) -> None:
        text, _, token = line.partition("@enter ")
        if token.isdigit():
            self.history.events.append(Event(now(), self.id, "enter", int(token)))
        else:
            self.history.note("log", text, self.id)

    def on_exit(self, code: int) -> None:
        self.history.note("done", f"code {code}", self.id)
