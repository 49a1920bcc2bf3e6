// What to do after an error: the server's retry hints, or a fallback for proxies and etcd.
// clients/conformance/retries.json has the samples.

package tenure

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	retryKey    = "tenure-retry"
	executedKey = "tenure-executed"
)

// The values of retryKey.
const (
	retryHere      = "here"
	retryElsewhere = "elsewhere"
	retryLogin     = "login"
	retryNever     = "never"
)

// hint says where a failed call may be retried, and whether it may have been executed.
type hint struct {
	retry     string
	mayBeDone bool
}

// hinted is an error of gRPC with the hint from its trailers. Interceptors still see its status.
type hinted struct {
	error
	hint hint
}

func (h *hinted) Unwrap() error { return h.error }

func (h *hinted) GRPCStatus() *status.Status { return status.Convert(h.error) }

// withHint attaches the hint in the trailers to an error, if this version knows it.
func withHint(err error, trailers metadata.MD) error {
	retry := strings.Join(trailers[retryKey], ",")
	if err == nil || !slices.Contains([]string{retryHere, retryElsewhere, retryLogin, retryNever}, retry) {
		return err
	}
	return &hinted{err, hint{retry, strings.Join(trailers[executedKey], ",") != "no"}}
}

// readHints is the innermost interceptor of unary calls.
func readHints(
	ctx context.Context, method string, in, out any,
	connection *grpc.ClientConn, unary grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	var trailers metadata.MD
	err := unary(ctx, method, in, out, connection, append(slices.Clip(options), grpc.Trailer(&trailers))...)
	return withHint(err, trailers)
}

// What the fallback recognizes.
var (
	loginText        = regexp.MustCompile(`invalid auth token|user name is empty|revision of auth store is old`)
	notServedText    = regexp.MustCompile(`^etcdserver: (no leader|too many requests|rpc not supported for learner)$`)
	notServedReasons = []string{"NO_LEADER", "OVERLOADED", "NO_QUORUM", "NOT_SERVING"}
	interruptedCodes = []codes.Code{codes.Canceled, codes.Unknown, codes.DeadlineExceeded, codes.Aborted, codes.Internal, codes.Unavailable}
	// neverSent matches gRPC's messages for a call that got no connection. It has no code for that.
	neverSent = regexp.MustCompile(`Error while dialing|authentication handshake failed|error reading server preface|` +
		`while waiting for (connections to become ready|new LB policy update)`)
)

// hintOf returns the hint of an error, and infers one if the server has sent none.
func hintOf(err error) hint {
	if told, ok := errors.AsType[*hinted](err); ok {
		return told.hint
	}

	told := status.Convert(err)
	text, reason := told.Message(), infoOf(told).GetReason()
	switch {
	case told.Code() == codes.Unauthenticated, loginText.MatchString(text):
		return hint{retryLogin, false}
	case notServedText.MatchString(text), slices.Contains(notServedReasons, reason), reason == "" && neverSent.MatchString(text):
		return hint{retryElsewhere, false}
	case slices.Contains(interruptedCodes, told.Code()) && unsendable(told) == nil:
		return hint{retryElsewhere, true}
	}
	return hint{retryNever, false}
}

// unsendable returns the refusal of a request that can reach no member, or nil. gRPC reports these with
// the codes of an outage.
func unsendable(told *status.Status) error {
	switch text := told.Message(); {
	case told.Code() == codes.Unknown && strings.Contains(text, "HTTP status code received from server: 413"):
		return &RefusedError{codes.ResourceExhausted, "", "a proxy refused the request as too large (HTTP 413); " +
			"raise its limit, such as client_max_body_size in nginx"}
	case told.Code() == codes.Internal && strings.Contains(text, "error while marshaling"):
		return &RefusedError{codes.InvalidArgument, "", "cannot encode the request: " + text}
	}
	return nil
}

// needsLogin reports whether a call has failed for lack of valid credentials.
func needsLogin(err error) bool { return err != nil && hintOf(err).retry == retryLogin }

// isErrorPage reports whether a proxy has refused a call with an HTTP status. That means an outage if the
// client has reached its cluster before.
func isErrorPage(err error) bool {
	refused, ok := err.(*RefusedError)
	return ok && strings.Contains(refused.Text, "HTTP status code received from server")
}
