// Access to the session that a client's locks and candidacies share.

package tenure

import "context"

// Session returns the session of this client's locks and candidacies, and opens one if there is no live
// one. A key that is written with WithLease(session.ID()) disappears together with those grants.
//
// After a loss, the client's next acquisition or call of Session opens another session. A grant belongs
// to this one if it was requested after this call, and Check still succeeds after it was granted.
//
// The client closes the session. Closing it earlier hands all its grants to others at once, without
// waiting for their functions to return.
func (c *Client) Session(ctx context.Context) (*Session, error) {
	return c.shared(markNested(ctx, c.enclosing(ctx)))
}
