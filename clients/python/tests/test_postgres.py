"""The example of fencing, against the PostgreSQL server that `pg_virtualenv` provides."""

import importlib.util
import os
import runpy
from pathlib import Path

import pytest
from support import post, require

from tenure import Stale


def test_postgresql_refuses_a_former_holder_once_its_successor_has_read(db, other):
    require("PG_CLUSTER_CONF_ROOT" in os.environ, "a temporary PostgreSQL server: run under pg_virtualenv -t")
    require(importlib.util.find_spec("psycopg"), "psycopg")
    example = runpy.run_path(
        str(Path(__file__).parents[1] / "examples/postgres/fencing.py"), run_name="__main__"
    )
    read = example["claim_and_read"]
    write = example["write"]

    with example["psycopg"].connect(autocommit=True) as sql:
        paused = db.lock("account/1").acquire()
        before = read(sql, 1, paused.token)
        post("/v1/locks/break", name="account/1", token=paused.token, skip_delay=True)

        with other.lock("account/1") as successor:
            balance = read(sql, 1, successor.token)
            with pytest.raises(Stale):
                write(sql, 1, paused.token, before + 1000)
            with pytest.raises(Stale):
                read(sql, 1, paused.token)
            write(sql, 1, successor.token, balance + 5)

        assert example["deposit"](db, sql, 1, 1) == before + 6
