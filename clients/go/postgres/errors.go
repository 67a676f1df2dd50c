package postgres

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	annulus "annulus.invalid/client"
)

// Errors that the adapter itself detects, before it calls the application. Match them with [errors.Is].
var (
	// ErrInvalidTenant means that the tenant has an unsupported type, or a form that would be misrouted.
	ErrInvalidTenant = errors.New("invalid tenant")
	// ErrSlotMismatch means that the database and the client compute different slots.
	ErrSlotMismatch = errors.New("the database's slots differ from the client's")
	// ErrNoGuard means that a shard needs `annulus postgres install`.
	ErrNoGuard = errors.New("the guard is missing or too old")
	// ErrNotEnforced means that [Shards.EachShard] needs [VisitOptions.Filtered].
	ErrNotEnforced = errors.New("rows of other slots would be visible")
	// ErrInsecureSecrets means that a login needs an sslmode or [Config.InsecureSecrets].
	ErrInsecureSecrets = errors.New("the password would go to an unverified server, perhaps in plaintext")
	// ErrClosed means that [Shards.Close] has been called.
	ErrClosed = errors.New("the shards have been closed")
)

const (
	stateMoved           = "AN001"
	stateSealed          = "AN002"
	stateMissingSchema   = "3F000"
	stateMissingFunction = "42883"
	statePoolerError     = "08P01"
	// A standby refuses annulus.enter with the first, and SERIALIZABLE and READ WRITE with the second.
	stateStandby     = "55000"
	stateStandbyMode = "0A000"
)

// A transientError is a failure of an opening that another attempt may not have.
type transientError struct {
	cause error
	// advice is the error that tells the router how to retry.
	advice error
}

func (e *transientError) Error() string   { return e.cause.Error() }
func (e *transientError) Unwrap() []error { return []error{e.advice, e.cause} }

func unavailable(cause error) error { return &transientError{cause, annulus.ErrUnavailable} }

// connectFailure marks the transient failures to connect. hasConnected says whether the pool has ever
// logged in.
func connectFailure(err error, hasConnected bool) error {
	if refusal, ok := errors.AsType[*pgconn.PgError](err); ok {
		// PgBouncer reports both a wrong password and an unreachable server with this code.
		if isTransientState(refusal.Code) && (refusal.Code != statePoolerError || hasConnected) {
			return unavailable(err)
		}
		return err
	}
	// crypto/tls reports the server's alerts, such as for a bad certificate, as network errors.
	if operation, ok := errors.AsType[*net.OpError](err); ok && operation.Op == "remote error" {
		return err
	}
	_, isNetwork := errors.AsType[net.Error](err)
	if isNetwork || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) ||
		errors.Is(err, pgconn.ErrConnClosed) || errors.Is(err, context.Canceled) {
		return unavailable(err)
	}
	return err
}

// enterFailure marks the transient failures of BEGIN and of the guard's functions.
func enterFailure(err error) error {
	refusal, ok := errors.AsType[*pgconn.PgError](err)
	switch {
	case errors.Is(err, ErrSlotMismatch), errors.Is(err, ErrNotEnforced):
		return err
	case !ok, isTransientState(refusal.Code):
		return unavailable(err)
	case refusal.Code == stateMoved:
		var hint struct {
			Epoch uint64
			Node  string
		}
		_ = json.Unmarshal([]byte(refusal.Detail), &hint) // The router also works without the hint.
		// Without the address, the router follows the hint only to a member of the verified snapshot.
		return &transientError{err, &annulus.MovedError{Epoch: hint.Epoch, Node: hint.Node}}
	case refusal.Code == stateSealed:
		return &transientError{err, annulus.ErrSealed}
	case refusal.Code == stateMissingSchema, refusal.Code == stateMissingFunction:
		return fmt.Errorf("%w: %w; run `annulus postgres install`", ErrNoGuard, err)
	}
	return err
}

func isFromStandby(err error) bool {
	refusal, ok := errors.AsType[*pgconn.PgError](err)
	return ok && (refusal.Code == stateStandby || refusal.Code == stateStandbyMode)
}

func isTransientState(code string) bool {
	switch code {
	case stateStandby, stateStandbyMode,
		"40001", // The slot changed after the snapshot.
		"55P03", // lock_timeout ended the wait for a fence.
		"57014", // So did statement_timeout.
		"53300", // The server has too many connections.
		"57P01", // It is shutting down.
		"57P02", // It has crashed.
		"57P03", // It is starting.
		"57P05": // It has closed an idle session.
		return true
	}
	return strings.HasPrefix(code, "08")
}
