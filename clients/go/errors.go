package annulus

import (
	"errors"

	"annulus.invalid/client/internal/dial"
	"annulus.invalid/client/internal/snapshot"
)

// Errors of a [Client]. Match them with [errors.Is].
var (
	// ErrNoSnapshot means that no server has answered yet, and no file had a snapshot.
	ErrNoSnapshot = errors.New("no snapshot yet")
	// ErrNoOwner means that the key's slot has no node, as before the ring's bootstrap.
	ErrNoOwner = errors.New("no node owns the key")
	// ErrStale means that the snapshot is older than [Config.MaxAge].
	ErrStale = errors.New("the snapshot is too old")
	// ErrClosed reports a wait on a closed [Client], or a call on a closed [Conn].
	ErrClosed = dial.ErrClosed
)

// A RejectReason says why a snapshot or delta was rejected, such as "checksum" or "fork".
// proto/vectors/README.md lists the names. The error of a rejection wraps its reason, so
// errors.Is(err, RejectReason("checksum")) works.
type RejectReason = snapshot.Reason
