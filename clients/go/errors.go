package tenure

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Errors to compare with errors.Is.
var (
	// ErrUnavailable: the call was certainly not executed. No member could be reached, or there was
	// no leader.
	ErrUnavailable = errors.New("unavailable")
	// ErrUnknown: the call may have been executed, because its response was lost. Look at the result
	// before repeating it.
	ErrUnknown = errors.New("outcome unknown")
	// ErrBusy: the lock or term was not granted before the timeout.
	ErrBusy = errors.New("busy")
	// ErrStale: the guard no longer holds, so another client may be the holder. Nothing was written.
	ErrStale = errors.New("stale")
	// ErrCompacted: the requested revision is no longer available. Read the current state and
	// continue from there.
	ErrCompacted = errors.New("compacted")
	// ErrDeadlock: a function under a lock or term would have waited for its own grant to end.
	ErrDeadlock = errors.New("deadlock")
	// ErrClosed: the client was shut down or closed. A write that this interrupted may have been executed.
	ErrClosed = errors.New("the client is closed")
	// ErrTLS: the TLS handshake with every endpoint failed for a reason that a retry does not remove, such
	// as an untrusted certificate or a wrong name. The error also matches ErrUnavailable or ErrUnknown.
	// Run, watches and observers fail with it only if the client has never reached its cluster.
	ErrTLS = errors.New("TLS handshake failed")
	// ErrClusterChanged: the members have another cluster ID than before, as after a restore. The error
	// also matches ErrUnavailable, ErrUnknown, ErrStale or ErrCompacted, or is a LostError. Later calls
	// go to a recovered cluster at once, and to most others after one TTL.
	ErrClusterChanged = errors.New("the cluster ID changed")
)

// LostError reports that a lock, a term or a session has ended.
type LostError struct {
	Reason string
}

func (e *LostError) Error() string { return "lost: " + e.Reason }

// Is matches ErrClosed or ErrClusterChanged if that caused the loss.
func (e *LostError) Is(target error) bool {
	return target == ErrClosed && e.Reason == clientClosed ||
		target == ErrClusterChanged && strings.HasPrefix(e.Reason, target.Error())
}

// RefusedError reports that the server understood a request and refused it.
type RefusedError struct {
	Code codes.Code
	// Reason is machine-readable, such as NAME_INVALID. It is empty if the server gives none.
	Reason string
	Text   string
}

// Error returns Text, followed by advice if the client's settings are the likely cause.
func (e *RefusedError) Error() string {
	switch {
	case e.Text == "etcdserver: user name is empty":
		return e.Text + "; authentication is enabled: set the option User or TENURE_USER, or use a client certificate"
	case strings.HasPrefix(e.Text, "unknown service "):
		return e.Text + "; the endpoint may be a peer port: use the client URL of a Tenure member"
	}
	return e.Text
}

// fault is the failure of one attempt, after which another one may succeed.
type fault struct {
	text string
	// mayBeDone tells that the call may have been executed.
	mayBeDone bool
}

func (f *fault) Error() string { return f.text }

// postponed is a fault after which the client pauses and stays with the member.
type postponed struct{ *fault }

func (p *postponed) Unwrap() error { return p.fault }

// final returns the error for callers once there are no more attempts.
func (f *fault) final(mayBeDone bool, attempts int) error {
	return fmt.Errorf("%w: %s (after %d attempts)", outcome(mayBeDone, ErrUnavailable), f.text, attempts)
}

// outcome returns ErrUnknown for a call that may have been executed, and otherwise the given error.
func outcome(mayBeDone bool, unsent error) error {
	if mayBeDone {
		return ErrUnknown
	}
	return unsent
}

// tlsRejection matches gRPC's messages for a handshake that one side has rejected, but not for one that
// was interrupted. With TLS 1.3, the server rejects a client certificate after the client's handshake.
var tlsRejection = regexp.MustCompile(`(?:authentication handshake failed|error reading server preface): ` +
	`((?:tls: |x509: |remote error: tls: [a-z ]*certificate).*?)"?$`)

// rejectedHandshake returns the reason for which a TLS handshake was rejected, or "" for other faults.
func (f *fault) rejectedHandshake() string {
	if match := tlsRejection.FindStringSubmatch(f.text); match != nil {
		return match[1]
	}
	return ""
}

// hangUp matches gRPC's messages for a server that accepted a connection, but did not speak its protocol.
var hangUp = regexp.MustCompile(`error reading server preface|connection reset by peer|broken pipe`)

// hangUpAdvice is for a client that has never had a response.
const hangUpAdvice = "; check that this is a client port or a proxy that passes gRPC, " +
	"and whether it needs TLS (the option TLSFiles or TENURE_CACERT)"

// errorOf converts a status of gRPC to a fault or a final error, by its hint. A request to log in is final
// here. The errors of stream handlers pass unchanged.
func errorOf(err error) error {
	switch err.(type) {
	case nil, *fault, *postponed, *mismatch, *RefusedError:
		return err
	}
	if err == errStop || errors.Is(err, ErrCompacted) || isOutage(err) {
		return err
	}

	told, ok := status.FromError(err)
	if !ok {
		return &fault{err.Error(), true}
	}
	info := infoOf(told)
	text, reason := told.Message(), info.GetReason()
	if reason == "CLUSTER_CHANGED" {
		// An invalid number becomes 0, and the member is skipped.
		id, _ := strconv.ParseUint(info.GetMetadata()["cluster_id"], 16, 64)
		return &mismatch{id: id, isSuccessor: info.GetMetadata()["successor"] != ""}
	}

	switch hint := hintOf(err); hint.retry {
	case retryHere:
		return &postponed{&fault{text, hint.mayBeDone}}
	case retryElsewhere:
		return &fault{text, hint.mayBeDone}
	}
	if refusal := unsendable(told); refusal != nil {
		return refusal
	}

	switch told.Code() {
	case codes.OutOfRange:
		if strings.Contains(text, "has been compacted") {
			return fmt.Errorf("%w: %s", ErrCompacted, text)
		}
	case codes.FailedPrecondition:
		if reason == "STALE_TOKEN" {
			return fmt.Errorf("%w: %s", ErrStale, text)
		}
	case codes.NotFound:
		if reason == "SESSION_GONE" {
			return &LostError{text}
		}
	}
	return &RefusedError{told.Code(), reason, text}
}

func infoOf(told *status.Status) *errdetails.ErrorInfo {
	for _, detail := range told.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			return info
		}
	}
	return nil
}

// isOutage tells whether a call failed only because no member completed it.
func isOutage(err error) bool { return errors.Is(err, ErrUnavailable) || errors.Is(err, ErrUnknown) }

// isFull tells whether a call was refused for lack of room, which may pass. A request that is too
// large has the same code, but none of these reasons.
func isFull(err error) bool { return refusedFor(err, "QUOTA") || refusedFor(err, "QUEUE_FULL") }

// isDenied tells whether a call was refused for lack of a permission, or for a login that has worked before.
// etcd's errors for a missing or wrong login have the code of an invalid request.
func isDenied(err error, hasLoggedIn bool) bool {
	refused, ok := errors.AsType[*RefusedError](err)
	return ok && (refused.Code == codes.PermissionDenied || hasLoggedIn && (refused.Code == codes.Unauthenticated ||
		loginText.MatchString(refused.Text) || strings.Contains(refused.Text, ": authentication failed, ")))
}

func isLost(err error) bool {
	_, lost := errors.AsType[*LostError](err)
	return lost
}

func refusedFor(err error, reason string) bool {
	refused, ok := errors.AsType[*RefusedError](err)
	return ok && refused.Reason == reason
}

func refusedAs(err error, code codes.Code) bool {
	refused, ok := errors.AsType[*RefusedError](err)
	return ok && refused.Code == code
}

// because appends a reason, if there is one.
func because(text, reason string) string {
	if reason == "" {
		return text
	}
	return text + ": " + reason
}
