// Guards that another process has passed on as text. recipes/src/guard.rs defines the format.

package tenure

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// guardPart matches the percent-encoded key and the token of one guard.
var guardPart = regexp.MustCompile(`^([A-Za-z0-9._~/%-]+)=(\+?[0-9]+)$`)

// The server's limits for the text of guards.
const (
	guardsMax     = 64
	guardBytesMax = 8 << 10
)

// WithGuard returns keys and values whose writes fail with ErrStale once a grant has ended, which
// another process may hold. The guard is the result of Held.Guard, or the variable TENURE_GUARD of a
// command under "tenure lock" or "tenure elect". Guards that k already has still apply.
//
// An empty guard is an error, so a program that was started without its lock cannot write unguarded.
func (k *KV) WithGuard(guard string) (*KV, error) {
	if guard == "" {
		return nil, errors.New("the guard is empty; TENURE_GUARD is set only under tenure lock and tenure elect")
	}
	if len(guard) > guardBytesMax || strings.Count(guard, ",") >= guardsMax {
		return nil, fmt.Errorf("invalid guard: the limits are %d grants and %d bytes", guardsMax, guardBytesMax)
	}

	guarded := *k
	guarded.compares = slices.Clone(k.compares)
	for part := range strings.SplitSeq(guard, ",") {
		holds, ok := parseGuard(strings.TrimSpace(part))
		if !ok {
			return nil, fmt.Errorf("invalid guard %q: expected KEY=TOKEN; pass the grant's guard text unchanged", part)
		}
		guarded.compares = append(guarded.compares, holds.compare)
	}
	return &guarded, nil
}

// parseGuard returns the condition of one guard. It refuses the token 0, which matches a missing key.
func parseGuard(text string) (Condition, bool) {
	match := guardPart.FindStringSubmatch(text)
	if match == nil {
		return Condition{}, false
	}

	key, keyErr := url.PathUnescape(match[1])
	token, tokenErr := strconv.ParseInt(match[2], 10, 64)
	return CreatedIs(key, Equal, token), keyErr == nil && tokenErr == nil && token > 0
}
