"""Leads while nobody better does, and publishes its address. Another process finds the leader."""

from tenure import Client

with Client() as db:
    election = db.election("db/main")
    with election.lead("10.0.0.7:5432", priority=5) as term:
        print(f"leading in epoch {term.epoch}")
        leader = election.leader()
        assert leader is not None
        print(f"clients connect to {leader.value}")
    print("resigned; the next candidate leads")
