"""A cluster in a combination of environments, and what its operator does."""

import asyncio
import base64
import contextlib
import secrets
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

from launcher import free_ports, url

from . import haproxy, hosts
from .api import Message, Refused, call_once
from .history import Finding, require
from .members import MEMBERS, Access, Cluster, environment
from .proxy import Link
from .waiting import HARD_LIMIT, attempts

LEARNER = len(MEMBERS)
#: A command of the operator can time out on a busy machine.
COMMAND_ATTEMPTS = 3
USER = "app"
#: Shorter than the time between two renewals in `liveness.py`, because use extends a simple token.
TOKEN_SECONDS = 3
LOGIN_ERRORS = ("invalid auth token", "user name is empty", "revision of auth store is old")
QUOTA_BYTES = 1 << 20
BALLAST_KEY = base64.b64encode(b"ballast").decode()


class Deployment(Cluster):
    """Only the clients under test meet the environments. The orchestrator calls voters directly, as root."""

    token_seconds = TOKEN_SECONDS

    def __init__(self, programs: Path, name: str, environments: tuple[str, ...], jwt: bool) -> None:
        super().__init__(programs / "tenured", programs / name, len(MEMBERS) + ("learner" in environments))
        self.cli = programs / "tenure"
        self.prefix = f"{name}/"
        self.environments = environments
        self.jwt = jwt
        env = {**environment(), "TENURE_RUNTIME_THREADS": "3" if "threads" in environments else "1"}
        if "quota" in environments:
            # The ballast is history, which must stay. Earlier releases would refuse the flag.
            env["TENURE_COMPACT_WHEN_FULL"] = "false"
        self.env = env
        self.password = secrets.token_hex(8)
        self.has_users = False
        self.root_token = ""
        self.logging_in = asyncio.Lock()
        self.certificates = self.home / "tls/member" if "tls" in environments else None
        #: The members' ports for the clients under test. With TLS, they accept nothing else.
        self.public_ports = free_ports(len(self.ports)) if self.certificates else self.ports
        (self.proxy_port,) = free_ports(1)
        self.proxy: subprocess.Popen[bytes] | None = None
        self.home.mkdir()

    async def deploy(self) -> None:
        (self.home / "jwt.key").write_text(secrets.token_hex(32))
        if self.certificates:
            names = ",".join(hosts.NAMES.values())
            await self.operate("secure", "--hosts=member=127.0.0.1", f"--names={names}", "--out=tls")

        await self.peers.listen(self.peer_ports)
        await self.heal()
        await self.add_learner()
        if "user" in self.environments:
            await self.add_users()
        if "proxy" in self.environments:
            self.proxy = haproxy.start(self.home, self.proxy_port, self.public_ports, self.certificates)
            async for _ in attempts("environment", f"HAProxy does not listen; see its log in {self.home}"):
                with contextlib.suppress(OSError):
                    _, writer = await asyncio.open_connection("127.0.0.1", self.proxy_port)
                    writer.close()
                    break

    def start(self, number: int, *flags: str, **settings: object) -> None:
        known = range(LEARNER + 1) if number == LEARNER else MEMBERS
        settings["initial_cluster"] = ",".join(
            f"{self.names[one]}={url(self.peers.ports[one])}" for one in known
        )

        if self.certificates:
            public = f"https://127.0.0.1:{self.public_ports[number]}"
            settings["listen_client_urls"] = f"{url(self.ports[number])},{public}"
            settings["cert_file"] = self.certificates / "server.crt"
            settings["key_file"] = self.certificates / "server.key"
        if "quota" in self.environments:
            settings["quota_backend_bytes"] = QUOTA_BYTES
        if "user" in self.environments:
            settings.update(bcrypt_cost=4, audit_log=self.home / f"{self.names[number]}.audit")
            if self.jwt:
                settings["auth_token"] = (
                    f"jwt,sign-method=HS256,priv-key={self.home}/jwt.key,ttl={self.token_seconds}s"
                )
            else:
                settings["auth_token_ttl"] = self.token_seconds

        # The strict check would delay the learner by several seconds.
        super().start(number, "--strict-reconfig-check=false", *flags, **settings)

    def close(self) -> None:
        super().close()
        if self.proxy:
            self.proxy.kill()
            self.proxy.wait()

    async def heal(self) -> None:
        await super().heal()
        for name, process in (("the learner", self.processes.get(LEARNER)), ("HAProxy", self.proxy)):
            require(not process or process.poll() is None, "crash", f"{name} in {self.home} exited")

    def target(self, member: int) -> int:
        """Return the port behind a member's endpoint. Health checks hide the learner, so it has its own."""
        return self.proxy_port if self.proxy and member != LEARNER else self.public_ports[member]

    async def connect(self, link: Link, order: list[int]) -> Access:
        targets = [self.target(member) for member in order]
        if "one-name" in self.environments:
            port = await link.listen_on_one_port(dict(zip(hosts.ADDRESSES, targets, strict=False)))
            access = Access(f"{hosts.NAMES[len(targets)]}:{port}")
        else:
            await link.listen(list(dict.fromkeys(targets)))
            access = Access(link.endpoints())

        if self.certificates:
            access.cacert = str(self.certificates / "ca.crt")
        if "user" in self.environments:
            access.user, access.password = USER, self.password
        return access

    async def ask(self, port: int, path: str, request: Message, limit: float = 10) -> Message | None:
        for _ in range(2):
            token = self.root_token
            try:
                return await call_once(port, path, request, limit, token)
            except Refused as error:
                if not any(text in str(error) for text in LOGIN_ERRORS):
                    raise

            async with self.logging_in:
                if self.root_token == token:
                    self.root_token = await self.log_in(self.port(), "root")
        return None

    async def log_in(self, port: int, name: str) -> str:
        """Return a token, which is empty if the member does not respond."""
        request = {"name": name, "password": self.password}
        response = await call_once(port, "/v3/auth/authenticate", request, self.token_seconds)
        return str(response["token"]) if response else ""

    async def operate(self, *arguments: str) -> None:
        """Run the CLI as the operator."""
        settings = {**environment(), "TENURE_ENDPOINTS": url(self.port())}
        if self.has_users:
            settings["TENURE_USER"] = f"root:{self.password}"

        command = [str(self.cli), *arguments]
        for _ in range(COMMAND_ATTEMPTS):
            result = await asyncio.to_thread(
                subprocess.run,
                command,
                cwd=self.home,
                env=settings,
                input="",
                capture_output=True,
                text=True,
                timeout=HARD_LIMIT,
            )
            if result.returncode == 0:
                return
        raise Finding("error", f"tenure {' '.join(arguments)}: {result.stderr}")

    async def create(self, method: str, **request: object) -> None:
        """Make a call that is refused if an earlier attempt has succeeded."""
        try:
            await self.call(method, **request)
        except Refused as error:
            if "already exist" not in str(error):
                raise

    async def add_learner(self) -> None:
        if "learner" not in self.environments:
            return

        await self.create("/v3/cluster/member/add", peerURLs=[url(self.peers.ports[LEARNER])], isLearner=True)
        self.start(LEARNER, initial_cluster_state="existing")
        async for _ in attempts("environment", "the learner never refused a call as a learner"):
            try:
                await self.ask(self.ports[LEARNER], "/v3/kv/range", {"key": "AA=="})
            except Refused as error:
                if "learner" in str(error):
                    return

    async def add_users(self) -> None:
        for name in ("root", USER):
            await self.create("/v3/auth/user/add", name=name, password=self.password)
        await self.call("/v3/auth/user/grant", user="root", role="root")
        for kind in ("lock", "election", "job", "keys"):
            await self.operate("grant", USER, kind, self.prefix)

        await self.call("/v3/auth/enable")
        self.has_users = True
        async for _ in attempts("environment", f"{USER} may read locks outside {self.prefix}"):
            try:
                port = self.port()
                await call_once(port, "/v1/locks/inspect", {"name": "x"}, token=await self.log_in(port, USER))
            except Refused as error:
                if "permission denied" in str(error):
                    return

    async def is_full(self) -> bool:
        return "NOSPACE" in str(await self.call("/v3/maintenance/alarm"))

    async def fill(self) -> None:
        """Use 95 % of the quota, so that the alarm does not clear itself, and then exceed it."""
        used = int((await self.call("/v3/maintenance/status"))["dbSize"])

        try:
            for size in (max(0, QUOTA_BYTES * 95 // 100 - used), *[QUOTA_BYTES // 16] * 16):
                await self.call("/v3/kv/put", key=BALLAST_KEY, value=base64.b64encode(bytes(size)).decode())
        except Refused as error:
            if "space exceeded" in str(error):
                return
            raise
        raise Finding("environment", "the members accept more than their quota")

    async def free(self) -> None:
        async for _ in attempts("stuck", "the alarm stays after a compaction"):
            deleted = await self.call("/v3/kv/deleterange", key=BALLAST_KEY)
            # Refused if this revision is compacted already.
            with contextlib.suppress(Refused):
                await self.call("/v3/kv/compaction", revision=deleted["header"]["revision"])
            if not await self.is_full():
                return

    @contextlib.asynccontextmanager
    async def under_pressure(self) -> AsyncIterator[None]:
        if "quota" not in self.environments:
            yield
            return

        await self.fill()
        try:
            yield
        finally:
            # A failed restore leaves no member to ask.
            if self.processes:
                await self.free()

    async def save_backup(self) -> None:
        (self.home / "backup.db").unlink(missing_ok=True)
        await self.operate("snapshot", "save", "backup.db")

    async def restore_backup(self, ttl: int) -> None:
        """Lose all members, and follow the manual's "Restore a backup". Holders have this TTL."""
        for member in list(self.processes):
            self.kill(member)
            shutil.rmtree(self.home / self.names[member])

        await self.operate("snapshot", "restore", "backup.db", f"--data-dir={self.names[0]}")
        self.start(0, f"--recovery-wait={ttl}s")
        # The empty members would found a cluster of their own if they could not reach this one.
        async for _ in attempts("unavailable", "the restored member does not respond"):
            if await call_once(self.ports[0], "/v3/maintenance/status", {}):
                break

        await self.heal()
        await self.add_learner()
