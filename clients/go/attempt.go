package annulus

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"
	"syscall"

	"annulus.invalid/client/internal/snapshot"
)

// The routing headers, for both gRPC and HTTP.
const (
	headerCluster     = "annulus-cluster"
	headerRing        = "annulus-ring"
	headerNode        = "annulus-node"
	headerGeneration  = "annulus-generation"
	headerEpoch       = "annulus-epoch"
	headerHops        = "annulus-hops"
	headerKey         = "annulus-key-bin"
	headerRefused     = "annulus-refused"
	headerOwner       = "annulus-owner"
	headerMisdirected = "annulus-misdirected"
)

// Errors that an attempt returns, or wraps, to make a [Router] retry. The router itself gives up with
// ErrUnavailable or ErrOutcomeUnknown.
var (
	// ErrUnavailable means that the request was not applied, so it is safe to send again.
	ErrUnavailable = errors.New("unavailable")
	// ErrOutcomeUnknown means that the request may have been applied.
	ErrOutcomeUnknown = errors.New("outcome unknown")
	// ErrSealed means that the node did nothing, because the slot is being handed over.
	ErrSealed = errors.New("the slot is sealed for a handover")
)

// An EpochMismatchError means that a node did nothing, because its snapshot differs from the client's.
type EpochMismatchError struct {
	// Epoch is the node's epoch, or 0 if it knows only that the slot has moved.
	Epoch uint64
	// Owner is the ID of the node that it considers the owner, or empty.
	Owner string
}

// Error names the node's epoch.
func (e *EpochMismatchError) Error() string {
	if e.Epoch == 0 {
		return "the node does not serve the slot"
	}
	return fmt.Sprintf("the node rejected the request at its epoch %d", e.Epoch)
}

// A MovedError means that a store did nothing, because the slot has moved to another node. A [Router]
// follows it for one hop, even to a node that the snapshot lacks. It requests a newer snapshot without
// waiting for it, so a client that cannot reach the servers pays only one extra attempt.
//
// The address of such a node comes from a store and not from a verified snapshot, so the attempt must
// check that it has reached the node of this ring that its [Target] names.
type MovedError struct {
	// Epoch is the move's epoch, or 0 if the store does not know it.
	Epoch uint64
	// Node is the ID of the slot's destination.
	Node string
	// Address is the destination's host:port. It is ignored if the snapshot has Node.
	Address string
}

// Error names the destination.
func (e *MovedError) Error() string {
	return fmt.Sprintf("the slot has moved to %q at %q", e.Node, e.Address)
}

// Unwrap returns an [EpochMismatchError] without an owner, which the router acts on if it cannot use the
// destination, for example because it is malformed.
func (e *MovedError) Unwrap() error { return &EpochMismatchError{Epoch: e.Epoch} }

// destination returns where to forward a request that refused failed with err, or nil.
func destination(refused Target, err error) *Member {
	moved, ok := errors.AsType[*MovedError](err)
	if !ok || refused.Hops > 1 || moved.Node == refused.Node.NodeID {
		return nil
	}
	table := refused.Route.Table
	// A snapshot that already includes the move knows better: the destination may have left since.
	if moved.Epoch != 0 && moved.Epoch <= table.Version().Epoch {
		return nil
	}
	if member := table.Member(moved.Node); member != nil {
		return member
	}
	if !snapshot.ValidName(moved.Node) || !snapshot.ValidEndpoint(moved.Address) {
		return nil
	}
	return &Member{NodeID: moved.Node, Endpoint: moved.Address, State: StateActive}
}

// A Target is the destination of one attempt.
type Target struct {
	// Node is the node to call. If only a [MovedError] named it, its ID and endpoint are all that is known.
	Node *Member
	// Route is the lookup that the attempt is based on.
	Route Route
	// Hops is 1 if the snapshot chose the node, and 2 if another node named it.
	Hops int
}

// Stamp calls set with each routing header, so that the node can check how the request was routed. For
// HTTP, pass request.Header.Set.
func (t Target) Stamp(set func(name, value string)) {
	table := t.Route.Table
	set(headerCluster, table.ClusterID())
	set(headerRing, table.Ring())
	set(headerNode, t.Node.NodeID)
	set(headerGeneration, strconv.FormatUint(table.Version().Generation, 10))
	set(headerEpoch, strconv.FormatUint(table.Version().Epoch, 10))
	set(headerHops, strconv.Itoa(t.Hops))
}

// Rejection returns the error that an attempt should return for a response with these headers, or nil if
// the node did not reject the request. For HTTP, pass response.Header.Get.
func Rejection(get func(name string) string) error {
	switch reason := get(headerRefused); reason {
	case "":
		return nil
	case "stale", "behind", "not-owner":
		return &EpochMismatchError{Epoch: nodeEpoch(get), Owner: get(headerOwner)}
	case "sealed":
		return ErrSealed
	default:
		return fmt.Errorf("%w: the node refused the request", ErrUnavailable)
	}
}

// nodeEpoch returns the epoch in a response's headers, or 0.
func nodeEpoch(get func(name string) string) uint64 {
	epoch, err := strconv.ParseUint(get(headerEpoch), 10, 64)
	if err != nil {
		return 0
	}
	return epoch
}

// An outcome is what an attempt's error means for the request.
type outcome int

const (
	// final is success, or an error that a retry does not fix.
	final outcome = iota
	rejected
	unreachable
	unknown
)

func classify(err error) outcome {
	_, mismatch := errors.AsType[*EpochMismatchError](err)
	operation, _ := errors.AsType[*net.OpError](err)
	// This includes context.DeadlineExceeded and the errors of an http.Client. A bare Errno has the
	// methods of a net.Error, but may come from any system call.
	network, isNetwork := errors.AsType[net.Error](err)
	_, isErrno := network.(syscall.Errno)
	switch {
	case errors.Is(err, ErrOutcomeUnknown):
		return unknown
	case mismatch, errors.Is(err, ErrSealed):
		return rejected
	case errors.Is(err, ErrUnavailable), operation != nil && operation.Op == "dial":
		return unreachable
	case isNetwork && !isErrno, errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return unknown
	}
	return final
}
