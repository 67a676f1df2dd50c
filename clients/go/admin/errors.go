package admin

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	annulus "annulus.invalid/client"
)

// Every [Error] matches exactly one of these with [errors.Is].
var (
	// ErrRefused means that the control plane rejected the request. Nothing changed.
	ErrRefused = errors.New("refused")
	// ErrUnavailable means that no server could handle the request. Nothing changed.
	ErrUnavailable = annulus.ErrUnavailable
	// ErrOutcomeUnknown means that a mutation may have been applied. Retry it with [Error.RequestID].
	ErrOutcomeUnknown = annulus.ErrOutcomeUnknown
)

// Errors of [Client.Wait] for a change that ended without completing.
var (
	ErrChangeAborted = errors.New("the change was aborted")
	ErrChangeRefused = errors.New("the change failed its preflight checks")
)

// A Reason is the stable name of a control-plane error. docs/reference/errors.md lists them all, and
// errors.Is(err, Reason("TooFewZones")) works for any of them.
type Reason string

// Common reasons.
const (
	AccessDenied    Reason = "AccessDenied"
	AlreadyDraining Reason = "AlreadyDraining"
	AlreadyMember   Reason = "AlreadyMember"
	ChangeEnded     Reason = "ChangeEnded"
	NotInitialised  Reason = "NotInitialised"
	NotMember       Reason = "NotMember"
	NotRegistered   Reason = "NotRegistered"
	Recovering      Reason = "Recovering"
	RingExists      Reason = "RingExists"
	StaleLayout     Reason = "StaleLayout"
	UnknownChange   Reason = "UnknownChange"
	UnknownRing     Reason = "UnknownRing"
	WrongCluster    Reason = "WrongCluster"
)

// Error returns the reason's name.
func (r Reason) Error() string { return string(r) }

// An Error is a failed call. [errors.Is] matches its kind, its reason, and the context's error if that
// ended the call.
type Error struct {
	// Reason is empty if no server gave one. If all servers failed, it is the last that one gave.
	Reason Reason
	Code   codes.Code
	// Message is for people, and its wording may change.
	Message string
	// Metadata has the ring, node, change, plan or slots that a rejection names.
	Metadata map[string]string
	// RequestID is that of a mutation. A retry with the same ID gets the first response.
	RequestID []byte

	kind       error
	contextErr error
}

// Error returns the kind, the message and the reason.
func (e *Error) Error() string { return fmt.Sprintf("%v: %s", e.kind, e.describe()) }

func (e *Error) describe() string {
	if e.Reason == "" {
		return e.Message
	}
	return fmt.Sprintf("%s (%s)", e.Message, e.Reason)
}

// Is supports [errors.Is].
func (e *Error) Is(target error) bool {
	return target == e.kind || target == e.contextErr || e.Reason != "" && target == e.Reason
}

// newError classifies the failure of one attempt. sent is false if it never had a connection.
func newError(err error, sent bool) *Error {
	s := status.Convert(err)
	e := &Error{Code: s.Code(), Message: s.Message()}
	for _, detail := range s.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "annulus" {
			e.Reason, e.Metadata = Reason(info.Reason), info.Metadata
		}
	}

	refusals := []codes.Code{
		codes.InvalidArgument, codes.OutOfRange, codes.FailedPrecondition, codes.NotFound,
		codes.AlreadyExists, codes.PermissionDenied, codes.Unauthenticated,
	}
	switch {
	case !sent, e.Code == codes.Unimplemented, e.Code == codes.Unavailable && e.Reason != "" && e.Reason != Recovering:
		e.kind = ErrUnavailable
	case e.Reason != "" && e.Code != codes.DeadlineExceeded, slices.Contains(refusals, e.Code):
		e.kind = ErrRefused
	default:
		e.kind = ErrOutcomeUnknown
	}
	return e
}

// foreign reports whether the server belongs to another cluster or to none, so that another may succeed.
func (e *Error) foreign() bool { return e.Reason == WrongCluster || e.Reason == NotInitialised }

// denied reports whether the attempt was refused before the server looked at its request ID. An earlier
// attempt may then still have been applied.
func (e *Error) denied() bool {
	// A refusal without a reason comes from a proxy or a gRPC library.
	return e.kind == ErrRefused && e.Reason == "" || e.Code == codes.PermissionDenied || e.Code == codes.Unauthenticated ||
		slices.Contains([]Reason{"RateLimited", "TooManyConnections", "TooManyStreams", Recovering}, e.Reason)
}
