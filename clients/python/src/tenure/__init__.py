"""Locks, elections, a service registry and keys of a Tenure or etcd cluster.

    from tenure import Client

    db = Client("10.0.0.7:2379,10.0.0.8:2379")
    with db.lock("jobs/nightly") as held:
        held.kv.put("jobs/nightly/step", "7")

`tenure.aio` has the same for asyncio.
"""

import pkgutil

from ._blocking import Client, Lease, Registered, Resolver
from ._blocking_grants import Candidacy, Election, Held, Lock, Locked, Term, current
from ._blocking_kv import Feed, Kv
from ._recipes.election import Candidate
from ._recipes.kv import Change, Compare, Delete, Get, Key, Listing, Pair, Put, TxnResult
from ._recipes.lock_info import Contender, LockInfo
from ._recipes.observer import Event, Leader
from ._recipes.once import OnceResult, Run
from ._recipes.resolver import Instance
from .errors import (
    Busy,
    Closed,
    ClusterChanged,
    Compacted,
    Deadlock,
    Decline,
    Error,
    Lost,
    OutcomeUnknown,
    Refused,
    Stale,
    Unavailable,
    Untrusted,
)

__version__ = "0.9.0"

# The package includes other folders of its name, because stubs generated from the protos are in `tenure/v1`.
__path__ = pkgutil.extend_path(__path__, __name__)

__all__ = [
    "Busy",
    "Candidacy",
    "Candidate",
    "Change",
    "Client",
    "Closed",
    "ClusterChanged",
    "Compacted",
    "Compare",
    "Contender",
    "Deadlock",
    "Decline",
    "Delete",
    "Election",
    "Error",
    "Event",
    "Feed",
    "Get",
    "Held",
    "Instance",
    "Key",
    "Kv",
    "Leader",
    "Lease",
    "Listing",
    "Lock",
    "LockInfo",
    "Locked",
    "Lost",
    "OnceResult",
    "OutcomeUnknown",
    "Pair",
    "Put",
    "Refused",
    "Registered",
    "Resolver",
    "Run",
    "Stale",
    "Term",
    "TxnResult",
    "Unavailable",
    "Untrusted",
    "current",
]
