// Package admin creates rings, joins and drains nodes, and waits for changes.
//
// Any server accepts a call, and forwards it to the leader. The client tries the other servers while one
// is unreachable or has no leader. It gives each mutation a request ID, so that a retry is applied once.
// A call that reaches no conclusion, or that the control plane rejects, fails with an [*Error].
package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
	"annulus.invalid/client/internal/snapshot"
)

// Config configures a [Client].
type Config struct {
	// Endpoints are control-plane servers, as host:port. An item may be a comma-separated list.
	Endpoints []string
	// ClusterID, as 32 hexadecimal digits, makes servers of other clusters refuse the calls. By default,
	// the client asks the servers for it before its first mutation, and fails if they disagree.
	ClusterID string
	// TLS enables mutual TLS. Mutations need a certificate with role operator or admin.
	TLS *annulus.TLS
	// Timeout limits each call, including its retries. Default 10 s. It does not limit [Client.Wait] while
	// the servers respond.
	Timeout time.Duration
	// Logger gets failed attempts at debug level. Default [slog.Default].
	Logger *slog.Logger
}

// A Client calls the control plane's admin API. It is safe for concurrent use.
type Client struct {
	timeout time.Duration
	logger  *slog.Logger
	pool    dial.Pool

	mu        sync.Mutex
	servers   dial.Servers
	clusterID []byte
	// preferred is the last server that answered.
	preferred string
}

// New returns a client. It connects on first use.
func New(config Config) (*Client, error) {
	endpoints, err := dial.ParseEndpoints(config.Endpoints)
	if err != nil {
		return nil, err
	}
	if len(endpoints) == 0 {
		return nil, errors.New("no endpoints; set Config.Endpoints to at least one server")
	}
	clusterID, err := dial.ParseClusterID(config.ClusterID)
	if err != nil {
		return nil, err
	}
	if config.Timeout < 0 {
		return nil, fmt.Errorf("the timeout is %v, expected a positive duration", config.Timeout)
	}
	logger := cmp.Or(config.Logger, slog.Default())
	return &Client{
		timeout:   cmp.Or(config.Timeout, 10*time.Second),
		logger:    logger,
		servers:   dial.Servers{Configured: endpoints},
		clusterID: clusterID,
		pool: dial.Pool{Dialer: dial.Dialer{
			TLS:            config.TLS,
			Roles:          []string{"server"},
			ConnectTimeout: dial.DefaultConnectTimeout,
			Logger:         logger,
			Options:        []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(snapshot.MaxMessageBytes))},
		}},
	}, nil
}

// Close closes the connections once their calls have ended. New calls fail with [annulus.ErrClosed]. It
// returns nil.
func (c *Client) Close() error {
	c.pool.Close()
	return nil
}

// WithAuditReason records why the mutations on this context are made: one line of at most 256 bytes.
func WithAuditReason(ctx context.Context, reason string) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx)
	md = metadata.Join(md)
	md.Set("annulus-reason-bin", reason)
	return metadata.NewOutgoingContext(ctx, md)
}

// CreateRing creates a ring without members.
func (c *Client) CreateRing(ctx context.Context, request *annulusv1.CreateRingRequest) (*annulusv1.MutationResponse, error) {
	return mutate(ctx, c, annulusv1.AdminClient.CreateRing, request)
}

// Bootstrap gives a new ring its initial members, as `annulus ring bootstrap` does.
func (c *Client) Bootstrap(ctx context.Context, request *annulusv1.FoundRingRequest) (*annulusv1.MutationResponse, error) {
	return mutate(ctx, c, annulusv1.AdminClient.FoundRing, request)
}

// Join starts to add a registered node to a ring. Pass the response's ChangeId to [Client.Wait].
func (c *Client) Join(ctx context.Context, request *annulusv1.JoinNodeRequest) (*annulusv1.MutationResponse, error) {
	return mutate(ctx, c, annulusv1.AdminClient.JoinNode, request)
}

// Drain starts to move a member's slots away and remove it. Pass the response's ChangeId to [Client.Wait].
func (c *Client) Drain(ctx context.Context, request *annulusv1.DrainNodeRequest) (*annulusv1.MutationResponse, error) {
	return mutate(ctx, c, annulusv1.AdminClient.DrainNode, request)
}

// Abort cancels a queued or running change. If it was partly completed, the response has the ID of the
// change that reverses it.
func (c *Client) Abort(ctx context.Context, request *annulusv1.AbortChangeRequest) (*annulusv1.MutationResponse, error) {
	return mutate(ctx, c, annulusv1.AdminClient.AbortChange, request)
}

// Ring returns a ring's settings, nodes and pending changes, as confirmed by the leader.
func (c *Client) Ring(ctx context.Context, ring string) (*annulusv1.RingStatus, error) {
	return read(ctx, c, annulusv1.AdminClient.GetRing, &annulusv1.GetRingRequest{Ring: ring})
}

// Wait waits until a change has ended, and returns its status. Unless the change completed, it also
// returns [ErrChangeAborted] or [ErrChangeRefused]. If the wait fails, the change continues.
func (c *Client) Wait(ctx context.Context, ring string, changeID uint64) (*annulusv1.ChangeStatus, error) {
	for {
		change, err := c.poll(ctx, ring, changeID)
		if err != nil {
			return nil, err
		}
		switch change.GetState() {
		case annulusv1.ChangeState_CHANGE_STATE_QUEUED, annulusv1.ChangeState_CHANGE_STATE_RUNNING:
			continue
		case annulusv1.ChangeState_CHANGE_STATE_DONE:
			return change, nil
		case annulusv1.ChangeState_CHANGE_STATE_ABORTED:
			err = ErrChangeAborted
		case annulusv1.ChangeState_CHANGE_STATE_REFUSED:
			err = fmt.Errorf("%w: %s", ErrChangeRefused, change.Reason)
		default:
			err = fmt.Errorf("unknown state %d; upgrade the client", change.GetState())
		}
		return change, fmt.Errorf("change %d of ring %s: %w", changeID, ring, err)
	}
}

// poll waits briefly for a change, so that a waiting server is not mistaken for a hung one.
func (c *Client) poll(ctx context.Context, ring string, changeID uint64) (*annulusv1.ChangeStatus, error) {
	period := min(time.Second, c.timeout/4)
	request := &annulusv1.WaitChangeRequest{Ring: ring, ChangeId: changeID, TimeoutMs: new(uint64(period.Milliseconds()) + 1)}
	return read(ctx, c, annulusv1.AdminClient.WaitChange, request)
}

// SyncServers learns the current servers, which the client tries when the configured ones fail. A
// long-running program should call it periodically.
func (c *Client) SyncServers(ctx context.Context) error {
	if err := c.identify(ctx); err != nil {
		return err
	}
	request := &annulusv1.ClusterStatusRequest{Rings: annulusv1.RingDetail_RING_DETAIL_OMITTED}
	cluster, err := read(ctx, c, annulusv1.AdminClient.GetClusterStatus, request)
	if err != nil {
		return err
	}
	var endpoints []string
	for _, server := range cluster.Servers {
		endpoints = append(endpoints, server.Endpoint)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	// The read is linearizable, so the list needs no version.
	c.servers.Learn(0, 0, endpoints)
	return nil
}
