// Package testhook gives annulustest access to the client without adding to the public API.
package testhook

import "annulus.invalid/client/annulusv1"

// NewClient returns an *annulus.Client that has no watch, and a function that applies a snapshot to it.
// Package annulus sets it.
var NewClient func(ring string) (client any, apply func(*annulusv1.SnapshotBytes) error, err error)
