"""Fences a read-modify-write in PostgreSQL with the token of a lock.

A holder that was paused may continue after its lock went to another. The row therefore stores the
greatest token that it has seen, and each holder raises that token *before it reads*. Comparing tokens
only when writing is not enough: the former holder could write between its successor's read and write,
and that update would be lost.

Needs `pip install psycopg` and the usual variables (PGHOST, PGUSER, ...), which `pg_virtualenv` sets:

    pg_virtualenv python3 fencing.py
"""

import psycopg

from tenure import Client, Stale

SCHEMA = """
    CREATE TABLE IF NOT EXISTS fenced_account (
        id int PRIMARY KEY,
        balance bigint NOT NULL DEFAULT 0,
        token bigint NOT NULL DEFAULT 0
    );
    INSERT INTO fenced_account (id) VALUES (1) ON CONFLICT DO NOTHING
"""


def claim_and_read(sql: psycopg.Connection, account: int, token: int) -> int:
    """Shut out all earlier holders, and return the balance. The connection must use autocommit."""
    row = sql.execute(
        "UPDATE fenced_account SET token = %s WHERE id = %s AND token <= %s RETURNING balance",
        (token, account, token),
    ).fetchone()
    if row is None:
        raise Stale(f"account {account} does not exist, or has a token greater than {token}")
    return int(row[0])


def write(sql: psycopg.Connection, account: int, token: int, balance: int) -> None:
    """Store the balance, unless a later holder has claimed the row."""
    updated = sql.execute(
        "UPDATE fenced_account SET balance = %s WHERE id = %s AND token = %s", (balance, account, token)
    )
    if not updated.rowcount:
        raise Stale(f"account {account} no longer has token {token}")


def deposit(db: Client, sql: psycopg.Connection, account: int, amount: int) -> int:
    """Add to the balance under the account's lock, and return the result."""
    with db.lock(f"account/{account}") as held:
        balance = claim_and_read(sql, account, held.token) + amount
        write(sql, account, held.token, balance)
    return balance


if __name__ == "__main__":
    with Client() as client, psycopg.connect(autocommit=True) as connection:
        connection.execute(SCHEMA)
        print(f"the balance is {deposit(client, connection, 1, 10)}")
