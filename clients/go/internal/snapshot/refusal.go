package snapshot

import "fmt"

// A Reason says why a snapshot or delta was rejected, by its name in proto/vectors/README.md.
type Reason string

// The reasons for a rejection.
const (
	Base          Reason = "base"
	Length        Reason = "length"
	BadChecksum   Reason = "checksum"
	BadFormat     Reason = "format"
	Cluster       Reason = "cluster"
	Ring          Reason = "ring"
	Fork          Reason = "fork"
	NotNewer      Reason = "not_newer"
	Predecessor   Reason = "predecessor"
	UnknownLayout Reason = "unknown_layout"
	UnknownHash   Reason = "unknown_hash"
	Malformed     Reason = "malformed"
	UnknownState  Reason = "unknown_state"
	Sense         Reason = "sense"
)

// Error returns the reason's name.
func (r Reason) Error() string { return string(r) }

// Errorf returns an error that wraps the reason.
func (r Reason) Errorf(format string, args ...any) error {
	return fmt.Errorf("%w: %s", r, fmt.Sprintf(format, args...))
}

// NeedsUpgrade reports whether the snapshot is intact, but from a newer version.
func (r Reason) NeedsUpgrade() bool {
	return r == BadFormat || r == UnknownLayout || r == UnknownHash || r == UnknownState
}
