// Package annulus watches an Annulus ring and looks up which nodes serve a key.
//
// A [Client] keeps the newest verified snapshot as an immutable [Table]. Lookups do no I/O, take no lock
// and continue while the control plane is unreachable. A [Router] retries requests across ring changes,
// and a [Conn] does so for any generated gRPC client.
//
// Package admin joins and drains nodes, and package annulustest provides a ring for tests.
package annulus
