package tenure

import "time"

// deadline calculates how long a holder may act, from moments of one machine's clock.
//
// The server keeps a lease for its full TTL after it received the last renewal that it confirmed, and
// it received that renewal after the client sent it. A holder that counts from the sending, and
// subtracts the possible clock drift, therefore always stops first.
type deadline struct {
	ttl time.Duration
	// sent is when the last confirmed renewal was sent.
	sent moment
	// roundTrip is the longest recent response time.
	roundTrip time.Duration
}

// drift: the server's clock may run faster than this one by 1/20. Real clocks differ by less than
// 1/1000.
const drift = 20

// marginMin is the least time that is reserved for stopping the work.
const marginMin = 200 * time.Millisecond

func confirmed(ttl time.Duration, sent, received moment) deadline {
	return deadline{ttl, sent, max(time.Duration(received-sent), 0)}
}

// renewed returns the deadline after another confirmed renewal, however late its response arrives.
func (d deadline) renewed(ttl time.Duration, sent, received moment) deadline {
	if sent < d.sent {
		return d
	}
	return deadline{ttl, sent, max(time.Duration(received-sent), d.roundTrip-d.roundTrip/8)}
}

// beatAt returns the time for the next renewal. The chance, 0 to 1, keeps clients from renewing in
// step.
func (d deadline) beatAt(chance float64) moment {
	return d.sent.after(time.Duration(float64(d.ttl/3) * (0.9 + 0.2*chance)))
}

// attempt returns how long to wait for a renewal before another member is asked too. The time shrinks
// towards the deadline, because a proxy may pick a frozen member several times.
func (d deadline) attempt(sent moment) time.Duration {
	longest := min(d.ttl/6, attemptTimeout)
	patience := min(max(time.Duration(d.stopAt()-sent)/3, d.ttl/24), longest)
	return min(max(patience, d.roundTrip*2), d.ttl/4)
}

// stopAt returns the time by which the work that the lease protects must have stopped.
func (d deadline) stopAt() moment {
	margin := min(max(marginMin, d.roundTrip*2), d.ttl/4)
	return d.sent.after(d.ttl - d.ttl/drift - margin)
}

// endAt returns the time from which the server may have granted to others what the lease protects.
func (d deadline) endAt() moment { return d.sent.after(d.ttl) }
