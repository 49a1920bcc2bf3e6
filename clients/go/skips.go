// Members for which retries are useless. A call fails at once when no other member is left.

package tenure

import (
	"errors"
	"fmt"
	"slices"
)

// unusable is the fault of a member whose cluster the client does not adopt, or with which it cannot
// agree on TLS.
type unusable struct {
	*fault
	member *member
	// cause is ErrClusterChanged or ErrTLS.
	cause error
}

func (u *unusable) Unwrap() error { return u.fault }

// skips records the unusable members that one call or stream has met.
type skips struct {
	members []*member
	// rejected has those with ErrTLS. A call does not try them again.
	rejected []*member
	last     *fault
}

// exhaust records the result of an attempt. It returns ErrClusterChanged or ErrTLS if no member is left.
func (s *skips) exhaust(p *pool, err error) error {
	skipped, isUnusable := err.(*unusable)
	if !isUnusable {
		return nil
	}

	s.last = skipped.fault
	if !slices.Contains(s.members, skipped.member) {
		s.members = append(s.members, skipped.member)
		if skipped.cause == ErrTLS {
			s.rejected = append(s.rejected, skipped.member)
		}
	}
	if !p.hasOnly(s.members) {
		return nil
	}
	return fmt.Errorf("%w: %s", skipped.cause, skipped.text)
}

// isMisconfigured reports whether an error is ErrTLS in a client that has never reached its cluster.
// Later it may come from a renewal of certificates, which loops outlast like any other outage.
func (c *Client) isMisconfigured(err error) bool {
	return errors.Is(err, ErrTLS) && !c.wasConnected.Load()
}
