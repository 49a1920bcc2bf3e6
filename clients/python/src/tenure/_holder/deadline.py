"""Calculates how long a holder may act, from times of one machine's clock.

The server keeps a lease for its full TTL after it *received* the last renewal that it confirmed, and
it received that renewal after the client *sent* it. A holder that counts from the sending, and
subtracts the possible clock drift, therefore always stops first.

    sent ------ ttl/3 -------------------------- stop ---- end
                renewal                          |         the server may grant to others from here on
                                                 end - 5 % drift - margin for stopping
"""

from dataclasses import dataclass, field

#: The server's clock may run faster than this one by this share. Real clocks differ by less than 1/1000.
_DRIFT = 1 / 20
#: Minimum time in seconds that is reserved for stopping the work.
_MARGIN_MIN = 0.2


@dataclass(frozen=True)
class Deadline:
    """The deadlines that follow from the last confirmed renewal. All times are in seconds."""

    ttl: float
    #: Time at which the last confirmed renewal was sent.
    sent: float
    #: Longest recent response time.
    round_trip: float
    #: Time by which the work that the lease protects must have stopped. Every check of a grant reads it.
    stop_at: float = field(init=False)

    def __post_init__(self) -> None:
        margin = min(max(_MARGIN_MIN, self.round_trip * 2), self.ttl / 4)
        object.__setattr__(self, "stop_at", self.sent + self.ttl - self.ttl * _DRIFT - margin)

    @staticmethod
    def confirmed(ttl: float, sent: float, received: float) -> Deadline:
        """Return the deadlines of a new lease."""
        return Deadline(ttl, sent, max(received - sent, 0.0))

    def renewed(self, ttl: float, sent: float, received: float) -> Deadline:
        """Return the deadlines after another confirmed renewal, however late its response arrives."""
        if sent < self.sent:
            return self
        return Deadline(ttl, sent, max(received - sent, self.round_trip * 7 / 8))

    def beat_at(self, chance: float) -> float:
        """Return the time for the next renewal. `chance`, 0 to 1, keeps clients from renewing in step."""
        return self.sent + self.ttl / 3 * (0.9 + 0.2 * chance)

    def attempt(self, now: float) -> float:
        """Return the time limit for one renewal, after which another member is asked.

        It shrinks towards the deadline, because a proxy may pick a frozen member several times. As a
        renewal is cancelled at its limit, that stays long enough for a busy cluster.
        """
        limit = min(max((self.stop_at - now) / 3, self.ttl / 12), self.ttl / 6)
        return min(max(limit, self.round_trip * 2), self.ttl / 3)

    @property
    def end_at(self) -> float:
        """Time from which the server may have granted to others what the lease protects."""
        return self.sent + self.ttl
