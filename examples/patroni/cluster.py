"""Three Tenure members, three Patroni nodes and their PostgreSQL on one machine, all in one directory and on loopback.

Run by `up`, it starts them, says where all is, and stops them at Ctrl-C; it restarts nobody, so that what happens when a
part dies can be seen. The test (`scenarios.py`) uses the same parts and breaks them. Every process dies with this one.
"""

import argparse
import json
import os
import pwd
import shlex
import shutil
import signal
import ssl
import string
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import psutil

HERE = Path(__file__).resolve().parent
POSTGRES = Path("/usr/lib/postgresql/15/bin")
PATRONI = Path(sys.executable).parent
STOP_SECONDS_MAX = 60
START_SECONDS_MAX = 300


class Failure(Exception):
    """What did not happen, or should not have, in one line."""


def call(url, body=None, method=None, timeout=3.0, tls=None):
    """The answer's status and JSON; (0, None) when nobody answers."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=timeout, context=tls) as answer:
            status, text = answer.status, answer.read()
    except urllib.error.HTTPError as error:
        status, text = error.code, error.read()
    except OSError:
        return 0, None
    try:
        return status, json.loads(text)
    except ValueError:
        return status, None


def wait_for(what, condition, seconds):
    """Returns the first true value of `condition`, or fails saying what was waited for."""
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {seconds} s")
        time.sleep(0.1)


class Program:
    """A process with a directory and a log of its own."""

    def __init__(self, name, directory, user):
        self.name = name
        self.directory = directory
        self.log = directory / "log"
        self.user = user
        self.process = None

    def command(self):
        raise NotImplementedError

    def start(self):
        self.directory.mkdir(parents=True, exist_ok=True)
        # The kernel ends the process when this one has ended for any reason. Must be called by the
        # main thread.
        wrapped = ["setpriv", "--pdeathsig", "TERM"]
        if self.user is not None:
            owner = pwd.getpwnam(self.user)
            os.chown(self.directory, owner.pw_uid, owner.pw_gid)
            wrapped += ["--reuid", self.user, "--regid", str(owner.pw_gid), "--init-groups"]
        environment = {"PATH": f"{POSTGRES}:/usr/local/bin:/usr/bin:/bin", "LC_ALL": "C.UTF-8", "HOME": str(self.directory)}
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen([*wrapped, *self.command()], stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                            cwd=self.directory, env=environment, start_new_session=True)

    def signal(self, number):
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(number)

    def running(self):
        return self.process is not None and self.process.poll() is None

    def wait(self, seconds=STOP_SECONDS_MAX):
        """Kills what has not ended in time; that is a failure, but for the caller to judge."""
        if self.process is None:
            return True
        try:
            self.process.wait(seconds)
            return True
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
            return False


class Member(Program):
    """A Tenure member. `tenure secure` has written its configuration and certificate into its directory."""

    def __init__(self, number, cluster):
        super().__init__(f"t{number}", cluster.directory / f"t{number}", None)
        self.cluster = cluster
        # The other members connect to the next port.
        self.address = f"127.0.0.1:{cluster.port + 2 * number - 1}"
        self.dns_host = f"127.0.0.{number}"

    def command(self):
        # Authentication is enabled, so DNS exposes only the scopes in dns-names.
        dns = f"listen-dns: {self.dns_host}:{self.cluster.dns_port}\ndns-patroni: /service\ndns-names: demo\n"
        secured = (self.directory / "tenured.yml").read_text(encoding="utf-8")
        (self.directory / "with-dns.yml").write_text(f"{secured}\n{dns}", encoding="utf-8")
        return [self.cluster.server, "--config-file", "with-dns.yml"]

    def call(self, path: str, body: dict | None = None, timeout: float = 3.0) -> tuple[int, dict | None]:
        """Asks this member as root."""
        return call(f"https://{self.address}{path}", body, timeout=timeout, tls=self.cluster.tls)

    def ready(self):
        return self.call("/readyz")[0] == 200

    def leads(self):
        status, answer = self.call("/v3/maintenance/status", {}, timeout=1.0)
        return status == 200 and answer.get("leader", "0") == answer["header"]["member_id"]


class Node(Program):
    """A Patroni node with its PostgreSQL."""

    def __init__(self, number, cluster):
        super().__init__(f"n{number}", cluster.directory / f"n{number}", cluster.user)
        self.cluster = cluster
        self.data = self.directory / "data"
        self.configuration = self.directory / "patroni.yml"
        # As on separate machines, the nodes differ in their address and not in their port.
        self.postgres_host = f"127.0.0.{10 + number}"
        self.postgres_port = cluster.port + 21
        self.rest_port = cluster.port + 30 + number
        self.rest = f"http://127.0.0.1:{self.rest_port}"

    def command(self):
        template = string.Template((HERE / "patroni.yml").read_text(encoding="utf-8"))
        text = template.substitute(
            name=self.name, members=json.dumps([member.address for member in self.cluster.members]),
            certificates=self.certificates(),
            rest_port=self.rest_port, postgres_host=self.postgres_host, postgres_port=self.postgres_port,
            bin_dir=POSTGRES, data_dir=self.data, directory=self.directory)
        if self.cluster.password:
            login = f"  username: deploy\n  password: {self.cluster.password}\n"
            text = text.replace("etcd3:\n", "etcd3:\n" + login)
        self.configuration.write_text(text, encoding="utf-8")
        return [str(PATRONI / "patroni"), str(self.configuration)]

    def certificates(self) -> Path:
        """Copies the certificate of the user patroni to where the node can read it."""
        folder = self.directory / "certificates"
        folder.mkdir(exist_ok=True)
        for name in ("ca.crt", "patroni.crt", "patroni.key"):
            shutil.copy(self.cluster.directory / name, folder)
        if self.user is not None:
            for path in (folder, *folder.iterdir()):
                shutil.chown(path, self.user)
        return folder

    def state(self):
        """What the node says of itself; empty when it does not answer."""
        return call(f"{self.rest}/patroni", timeout=2.0)[1] or {}

    def is_primary(self):
        return call(f"{self.rest}/primary", timeout=2.0)[0] == 200

    def processes(self):
        """Patroni, the postmaster, which is a session of its own, and all that descend from them."""
        found = []
        pids = [self.process.pid] if self.running() else []
        try:
            pids.append(int((self.data / "postmaster.pid").read_text(encoding="utf-8").split()[0]))
        except (OSError, ValueError, IndexError):
            pass
        for pid in pids:
            try:
                process = psutil.Process(pid)
                # A stale pid file may name an unrelated process.
                if pid != pids[0] and process.name() != "postgres":
                    continue
                found += [process, *process.children(recursive=True)]
            except psutil.NoSuchProcess:
                pass
        return found

    def crash(self):
        """All of the node at once, as if its machine had lost power."""
        for process in self.processes():
            try:
                process.kill()
            except psutil.NoSuchProcess:
                pass
        self.process.wait()


class Cluster:
    """All parts, and what is asked of them together."""

    def __init__(self, directory, server, port, user, with_password=False):
        self.directory = directory
        self.server = server
        self.port = port
        self.dns_port = port + 11
        self.user = user
        self.members = []
        self.members += [Member(number, self) for number in (1, 2, 3)]
        self.nodes = [Node(number, self) for number in (1, 2, 3)]
        self.tls = None
        self.with_password = with_password
        # Of the user deploy, as whom Patroni then logs in.
        self.password = ""

    def tenure(self, *arguments: str) -> str:
        """Runs the command line as root."""
        access = ["--endpoints", ",".join(f"https://{member.address}" for member in self.members)]
        for flag, name in (("--cacert", "ca.crt"), ("--cert", "root.crt"), ("--key", "root.key")):
            access += [flag, str(self.directory / name)]
        ran = subprocess.run([os.environ["TENURE"], *arguments, *access], capture_output=True, text=True, timeout=60, check=False)
        if ran.returncode != 0:
            raise Failure(f"tenure {shlex.join(arguments)}: {ran.stderr.strip()}")
        return ran.stdout

    def secure(self) -> None:
        """Writes the authority, the certificates and the members' configuration. Those of an earlier run are kept."""
        hosts = ",".join(f"{member.name}={member.address}" for member in self.members)
        subprocess.run([os.environ["TENURE"], "secure", "--out", self.directory, "--hosts", hosts, "--users", "patroni",
                        "--installed-in", ".", "--data-dir", "data"], stdout=subprocess.DEVNULL, check=True)
        self.tls = ssl.create_default_context(cafile=self.directory / "ca.crt")
        self.tls.load_cert_chain(self.directory / "root.crt", self.directory / "root.key")

    def admit_patroni(self) -> None:
        """Adds the user patroni, which may use the keys of its own cluster only."""
        if "patroni" not in json.loads(self.tenure("user", "ls", "-o", "json")):
            self.tenure("user", "add", "patroni", "--no-password", "--role", "patroni:readwrite:/service/demo/")
            if self.with_password:
                self.password = self.tenure("user", "add", "deploy", "--role", "patroni").strip()

    def start(self):
        self.directory.mkdir(parents=True, exist_ok=True)
        self.directory.chmod(0o755)
        patronictl = self.directory / "patronictl"
        # patronictl reads the members' addresses from one node's file. Any of the three would do.
        patronictl.write_text(f'#!/bin/sh\nexec {PATRONI}/patronictl -c {self.nodes[0].configuration} "$@"\n', encoding="utf-8")
        patronictl.chmod(0o755)
        self.secure()
        for member in self.members:
            member.start()
        self.wait_members()
        self.admit_patroni()
        for node in self.nodes:
            node.start()

    def stop(self):
        """True when all ended by themselves. PostgreSQL first, for its shutdown is reported to the store."""
        well = True
        for parts in (self.nodes, self.members):
            for part in parts:
                part.signal(signal.SIGCONT)
                part.signal(signal.SIGTERM)
            for part in parts:
                well &= part.wait()
        # PostgreSQL keeps running if its Patroni was killed, so it is killed here.
        for node in self.nodes:
            if node.process is not None:
                node.crash()
        return well

    def wait_members(self):
        wait_for("three members that serve", lambda: all(member.ready() for member in self.members), START_SECONDS_MAX)

    def leading_member(self):
        return wait_for("a leader among the members",
                        lambda: next((member for member in self.members if member.running() and member.leads()), None), 20)

    def primary(self):
        return wait_for("a primary", lambda: next((node for node in self.nodes if node.is_primary()), None), 60)

    def roles(self):
        """Each node's role and state as the primary sees them, or nothing when no node is primary."""
        for node in self.nodes:
            if node.is_primary():
                members = (call(f"{node.rest}/cluster", timeout=2.0)[1] or {}).get("members", [])
                return {member["name"]: (member["role"], member["state"]) for member in members}
        return {}

    def whole(self):
        """A primary, a synchronous standby and another replica, which both stream."""
        roles = self.roles()
        return sorted(roles.values()) == [("leader", "running"), ("replica", "streaming"), ("sync_standby", "streaming")] and roles

    def wait_whole(self, seconds=START_SECONDS_MAX):
        return wait_for("a primary with two standbys, one of them synchronous", self.whole, seconds)

    def patronictl(self, *arguments, timeout=60):
        return subprocess.run([self.directory / "patronictl", *arguments], capture_output=True, text=True, timeout=timeout, check=False)


def add_arguments(parser):
    parser.add_argument("--port", type=int, default=24000,
                        help="ports from here on: members at +1 to +6, DNS at +11, PostgreSQL at +21, Patroni at +31 (default: %(default)s)")
    parser.add_argument("--password", action="store_true", help="let Patroni log in with a password, not by its certificate")
    parser.add_argument("--user", default="postgres" if os.getuid() == 0 else None,
                        help="who Patroni and PostgreSQL run as when this is run by root (default: %(default)s)")


def explain(cluster):
    listing = cluster.patronictl("list").stdout
    members = ",".join(f"https://{member.address}" for member in cluster.members)
    dig = f"dig @{cluster.members[0].dns_host} -p {cluster.dns_port} +short"
    print(f"""
{listing}
All is in {cluster.directory}: the members' data and logs in t1, t2 and t3, the nodes' configurations, logs and data in n1, n2 and n3.

In another terminal:
  {cluster.directory}/patronictl list
  {cluster.directory}/patronictl switchover --force
  {dig} replica.demo.service.tenure
  PGPASSWORD=postgres psql "host=$({dig} primary.demo.service.tenure) port={cluster.nodes[0].postgres_port} user=postgres target_session_attrs=read-write"
  export TENURE_ENDPOINTS={members} TENURE_CACERT={cluster.directory}/ca.crt
  export TENURE_CERT={cluster.directory}/root.crt TENURE_KEY={cluster.directory}/root.key
  {os.environ["TENURE"]} get --prefix /service/demo/
Kill one and look again; its process id:
  {'  '.join(f'{part.name} {part.process.pid}' for part in cluster.members + cluster.nodes)}

Ctrl-C stops all; the same command takes it up again.""", flush=True)


def main():
    parser = argparse.ArgumentParser(prog="up", description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("--dir", type=Path, default=Path("/tmp/tenure-patroni"), help="where all is kept (default: %(default)s)")
    parser.add_argument("--fresh", action="store_true", help="forget what an earlier run left in the directory")
    add_arguments(parser)
    options = parser.parse_args()
    directory = options.dir.resolve()
    if options.fresh:
        for part in ("t1", "t2", "t3", "n1", "n2", "n3"):
            shutil.rmtree(directory / part, ignore_errors=True)
    cluster = Cluster(directory, os.environ["TENURED"], options.port, options.user, options.password)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    told = set()
    try:
        print(f"Starting three members of Tenure and three nodes of Patroni in {directory} ...", flush=True)
        cluster.start()
        cluster.wait_whole()
        explain(cluster)
        while True:
            for part in cluster.members + cluster.nodes:
                if not part.running() and part.name not in told:
                    told.add(part.name)
                    print(f"{part.name} ended ({part.process.returncode}). To have it again, stop all and run `up` once more; "
                          f"its command was: {shlex.join(part.process.args)}", flush=True)
            time.sleep(0.5)
    except KeyboardInterrupt:
        pass
    except Failure as failure:
        sys.exit(f"{failure}; see the logs in {directory}")
    finally:
        print("Stopping all ...", flush=True)
        cluster.stop()


if __name__ == "__main__":
    main()
