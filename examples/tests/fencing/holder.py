"""A process that acquires a lock and then uses PostgreSQL and Redis without checking its grant."""

import os
import re
import subprocess
from multiprocessing.managers import BaseManager

import psycopg
from tenure import Client


class Holder:
    def __init__(self, name: str, **options: object) -> None:
        self.database = psycopg.connect(autocommit=True, options="-c statement_timeout=60s")
        self.held = Client().lock(name, **options).acquire()

    def pid(self) -> int:
        return os.getpid()

    def token(self) -> int:
        return self.held.token

    def sql(self, statement: str, **values: int) -> object:
        """Return the rows of a statement or, if it has no result, the number of affected rows."""
        query = re.sub(r":(\w+)", r"%(\1)s", statement)
        cursor = self.database.execute(query, {"token": self.held.token, **values})
        return cursor.fetchall() if cursor.description else cursor.rowcount

    def shell(self, command: str, token: object = None) -> tuple[int, str]:
        """Return the exit code and output of a command. `redis-cli` uses the socket `redis`."""
        done = subprocess.run(
            ["sh", "-c", command.replace("redis-cli", "redis-cli -s redis")],
            env={**os.environ, "TENURE_TOKEN": str(token or self.held.token)},
            capture_output=True,
            text=True,
            check=False,
        )
        return done.returncode, (done.stdout + done.stderr).strip()


class Process(BaseManager):
    """Runs a `Holder` in a process of its own, and forwards calls to it."""


Process.register("Holder", Holder)
