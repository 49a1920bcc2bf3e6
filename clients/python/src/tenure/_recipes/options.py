"""The types of keyword arguments that several calls pass on."""

from collections.abc import Mapping
from typing import TypedDict

from .._clock import Duration
from .rank import FinalRankFunction, RankFunction


class LockOptions(TypedDict, total=False):
    """The options of `Client.lock`."""

    wait: Duration | None
    shared: bool
    permits: int
    of: int
    delay: Duration | None
    labels: Mapping[str, str] | None
    hold_at_most: Duration | None
    ttl: Duration | None


class CandidateOptions(TypedDict, total=False):
    """The options of `Election.lead`."""

    id: str
    priority: int
    rank: int | RankFunction
    final_rank: FinalRankFunction | None
    labels: Mapping[str, str] | None
    wait: Duration | None


class InstanceOptions(TypedDict, total=False):
    """The options of `Client.register`."""

    port: int
    host: str
    id: str
    endpoints: Mapping[str, tuple[str, int]] | None
    labels: Mapping[str, str] | None
    zone: str
    version: str
    weight: int | None
    ttl: Duration
    takeover: bool
