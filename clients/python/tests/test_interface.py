"""The types that applications pass and receive."""

import pytest

import tenure
from tenure import Client
from tenure.testing import FakeServer


@pytest.fixture
def server():
    with FakeServer() as server:
        yield server


@pytest.fixture
def fake(server):
    with Client(server.endpoint) as db:
        yield db


def test_the_types_of_all_handles_are_exported(fake):
    election = fake.election("e")
    for handle in (fake.kv, fake.lock("a"), election, election.lead(), election.observe()):
        name = type(handle).__name__
        assert name in tenure.__all__ and getattr(tenure, name) is type(handle)
