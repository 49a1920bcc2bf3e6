"""Runs the code blocks of docs/guides/fencing.md with holders that are paused. See .ci/steps/fencing.sh."""

import contextlib
import multiprocessing
import os
import re
import signal
import subprocess
from pathlib import Path

import psycopg
import pytest
from holder import Process
from support import PATIENCE, background, eventually
from tenure import Client

HERE = Path(__file__).resolve().parent
PAGE = (HERE.parents[2] / "docs/guides/fencing.md").read_text()
#: The page's code, by the comment on the first line of each block.
BLOCKS = dict(re.findall(r"^```(?!mermaid)\w+\n\S+ (.*?)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
BEGIN, FENCE, DEBIT, CREDIT, COMMIT = BLOCKS["Transaction"].splitlines()
GET, SET = BLOCKS["Read, then write"].splitlines()
#: The TTL of a holder that will be paused.
SHORT = 3
#: Two tokens that are equal as doubles.
LARGE = [2**62, 2**62 + 1]


@pytest.fixture
def database():
    assert "PG_CLUSTER_CONF_ROOT" in os.environ, "needs the temporary server of pg_virtualenv -t"
    with psycopg.connect(autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        connection.execute(BLOCKS["Table"] + BLOCKS["Function"])
        connection.execute("INSERT INTO accounts VALUES (1, 100), (2, 0)")
        yield connection


@pytest.fixture
def redis(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("fence.lua").write_text(BLOCKS["fence.lua"])
    with subprocess.Popen(["redis-server", "--port", "0", "--unixsocket", "redis"]) as server:
        try:
            eventually(Path("redis").exists)
            yield
        finally:
            server.kill()


@pytest.fixture
def hold(request, database):
    """Return a function that starts a process, and waits until it holds the test's lock."""
    with contextlib.ExitStack() as processes:

        def start(ttl=600, **options):
            process = processes.enter_context(Process(ctx=multiprocessing.get_context("spawn")))
            return process.Holder(request.node.name, ttl=ttl, wait=PATIENCE, **options)

        yield start


@contextlib.contextmanager
def paused(holder):
    pid = holder.pid()
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def balances(database):
    return [balance for (balance,) in database.execute("SELECT balance FROM accounts ORDER BY id")]


def transfer(holder, *statements):
    for statement in statements or (BEGIN, FENCE, DEBIT, CREDIT, COMMIT):
        holder.sql(statement, amount=10)


def rejected():
    return pytest.raises(psycopg.errors.RaiseException, match="stale token")


def test_every_block_is_used():
    assert set(BLOCKS) == set(re.findall(r'BLOCKS\["(.*?)"\]', Path(__file__).read_text()))


@pytest.mark.parametrize("statement", ["SET token", "SET balance"])
def test_example_deposits_unless_a_successor_has_read(database, monkeypatch, statement):
    exec(BLOCKS["deposit.py"], {})
    assert balances(database) == [110, 0]

    execute = psycopg.Connection.execute

    def execute_after_successor(connection, query, *arguments):
        if statement in query:
            execute(database, "UPDATE accounts SET token = %s", [LARGE[0]])
        return execute(connection, query, *arguments)

    monkeypatch.setattr(psycopg.Connection, "execute", execute_after_successor)
    with pytest.raises(SystemExit, match="rejected"):
        exec(BLOCKS["deposit.py"], {})
    assert balances(database) == [110, 0]


def test_late_blind_write_is_rejected(database, hold):
    former = hold(SHORT)
    assert former.sql(BLOCKS["Write"], id=3, balance=1) == 1
    with paused(former):
        assert hold().sql(BLOCKS["Write"], id=3, balance=2) == 1

    assert former.sql(BLOCKS["Write"], id=3, balance=3) == 0
    assert balances(database) == [100, 0, 2]


def test_write_between_the_read_and_write_of_the_successor_is_rejected(database, hold):
    former = hold(SHORT)
    assert former.sql(BLOCKS["Read"], id=1) == [(100,)]
    with paused(former):
        successor = hold()
        assert successor.sql(BLOCKS["Read"], id=1) == [(100,)]
        assert successor.sql(BLOCKS["Read"], id=3) == [(0,)]

    for account in (1, 3):
        assert former.sql(BLOCKS["Read"], id=account) == []
        assert former.sql(BLOCKS["Write"], id=account, balance=101) == 0
        assert successor.sql(BLOCKS["Write"], id=account, balance=110) == 1
    assert balances(database) == [110, 0, 110]


def test_successor_waits_for_an_open_transaction_and_shuts_out_the_next(database, hold):
    former = hold(SHORT)
    # On a slow machine, the timeout would end the transaction.
    transfer(former, BEGIN, FENCE, "SET LOCAL idle_in_transaction_session_timeout = 0", DEBIT)
    with paused(former):
        successor = hold()
        fenced = background(transfer, successor, BEGIN, FENCE)
        eventually(lambda: database.execute("SELECT FROM pg_locks WHERE NOT granted").rowcount)

    transfer(former, CREDIT, COMMIT)
    fenced.result(PATIENCE)
    transfer(successor, DEBIT, CREDIT, COMMIT)

    with rejected():
        transfer(former)
    assert balances(database) == [80, 20]


def test_timeout_frees_the_row_lock_of_a_paused_holder(database, hold):
    former = hold(SHORT)
    transfer(former, BEGIN, FENCE, DEBIT)
    with paused(former):
        transfer(hold())

    with pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout):
        transfer(former, CREDIT, COMMIT)
    assert balances(database) == [90, 10]


@pytest.mark.parametrize(
    ("omitted", "expected"), [("", [90, 10]), ("rollbackFor = Exception.class", [80, 10])]
)
def test_spring_rolls_back_an_interrupted_holder_only_with_rollback_for(
    database, tmp_path, omitted, expected
):
    source = (HERE / "Ledger.java").read_text().replace("// RECIPE", BLOCKS["Spring"].replace(omitted, ""))
    (tmp_path / "Ledger.java").write_text(source)

    for command in (["javac", "Ledger.java"], ["java", "Ledger"]):
        subprocess.run(command, cwd=tmp_path, check=True, timeout=4 * PATIENCE)
    assert balances(database) == expected


def test_readers_shut_out_a_former_writer_and_notice_the_next(hold):
    writer = hold(SHORT)
    transfer(writer)
    with paused(writer):
        older = hold(SHORT, shared=True)
        newer = hold(SHORT, shared=True)
        for reader in (newer, older):
            reader.sql(BLOCKS["Reader"])
    with rejected():
        transfer(writer)

    with paused(older), paused(newer):
        transfer(hold())
    with rejected():
        newer.sql(BLOCKS["Reader"])


def test_only_check_token_tells_valid_permits_from_expired_ones(hold, request):
    valid = hold(permits=1, of=2)
    expired = hold(SHORT, permits=1, of=2)
    with paused(expired):
        transfer(hold(permits=1, of=2))

    with rejected():
        transfer(valid)
    with Client() as db:
        lock = db.lock(request.node.name)
        assert lock.token_floor() < expired.token()
        assert lock.check_token(valid.token()) and not lock.check_token(expired.token())


@pytest.mark.parametrize("command", [GET, SET], ids=["read", "blind write"])
def test_redis_rejects_a_former_holder_after_any_command_of_its_successor(redis, hold, command):
    former = hold(SHORT)
    assert former.shell(SET) == (0, "OK")
    with paused(former):
        successor = hold()
        assert successor.shell(command)[0] == 0

    for late in (GET, SET.replace("110", "1")):
        assert former.shell(late) == (1, f"STALE token {former.token()}")
    assert successor.shell(GET) == (0, "110")


def test_tokens_are_compared_as_64_bit_numbers(redis, hold):
    holder = hold()
    assert "positive integer" in holder.shell(SET, "undefined")[1]

    for lower, higher in ([9, 10], LARGE):
        for token in (lower, higher):
            assert holder.shell(SET, token) == (0, "OK")
            assert holder.sql(BLOCKS["Write"], id=1, balance=0, token=token) == 1
            holder.sql(FENCE, token=token)

        assert holder.shell(SET, lower) == (1, f"STALE token {lower}")
        assert holder.sql(BLOCKS["Write"], id=1, balance=0, token=lower) == 0
        with rejected():
            holder.sql(FENCE, token=lower)
