package annulus

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"annulus.invalid/client/internal/dial"
)

// reconnectInterval limits how often a connection to the wrong party is replaced.
const reconnectInterval = time.Second

// errUnserved marks an attempt that failed before it had a connection, or that a node refused as unavailable,
// as one does that cannot forward it.
var errUnserved = fmt.Errorf("%w", ErrUnavailable)

// ConnConfig configures a [Conn].
type ConnConfig struct {
	// Service dials [Member.Service] instead of [Member.Endpoint]. Set it for services behind a sidecar.
	Service bool
	// Route, if set, routes the calls that have no [Request] option. message is the request, or nil for
	// a stream. It returns false if the call has no key.
	Route func(ctx context.Context, method string, message any) (Request, bool)
	// DialOptions apply to each node's connection. By default, connections use the client's TLS and
	// expect the certificate of a node of the ring; without TLS, they are plaintext.
	// [grpc.WithTransportCredentials] overrides that.
	DialOptions []grpc.DialOption
}

// A Conn sends each gRPC call to the node that serves its key. Pass it to any generated client, and give
// each call a [Request] option. It is safe for concurrent use.
//
// Unary and server-streaming calls are retried as by [Router.Do], the latter until the response starts.
// A call with a stream of requests is retried only until it is open. A node's own errors pass through
// unchanged, except DeadlineExceeded, which counts as a timeout.
//
// When the router gives up, the code is Unavailable if the request was not applied, Unknown if
// it may have been, or that of the context's error. [errors.Is] also works on these errors.
type Conn struct {
	router *Router
	config ConnConfig
	pool   dial.Pool
	// pruned is the table whose members the pool was last limited to.
	pruned atomic.Pointer[Table]
}

var _ grpc.ClientConnInterface = (*Conn)(nil)

// NewConn returns a connection to all nodes of the router's ring. It dials each node on first use.
func NewConn(router *Router, config ConnConfig) *Conn {
	client := &router.client.config
	return &Conn{router: router, config: config, pool: dial.Pool{Dialer: dial.Dialer{
		TLS:            client.TLS,
		Roles:          []string{"node"},
		Ring:           client.Ring,
		ConnectTimeout: client.ConnectTimeout,
		Logger:         client.Logger,
		Options:        append([]grpc.DialOption{dial.SendOnce()}, config.DialOptions...),
	}}}
}

// Close closes each node's connection once its calls have ended. New calls fail. It returns nil.
func (c *Conn) Close() error {
	c.pool.Close()
	return nil
}

// Invoke routes a unary call.
func (c *Conn) Invoke(ctx context.Context, method string, message, reply any, options ...grpc.CallOption) error {
	return c.UnaryInterceptor()(ctx, method, message, reply, nil,
		func(ctx context.Context, method string, message, reply any, node *grpc.ClientConn, options ...grpc.CallOption) error {
			if node == nil {
				return noKey(method)
			}
			return node.Invoke(ctx, method, message, reply, options...)
		}, options...)
}

// NewStream routes a streaming call.
func (c *Conn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
	return c.StreamInterceptor()(ctx, desc, nil, method,
		func(ctx context.Context, desc *grpc.StreamDesc, node *grpc.ClientConn, method string, options ...grpc.CallOption) (grpc.ClientStream, error) {
			if node == nil {
				return nil, noKey(method)
			}
			return node.NewStream(ctx, desc, method, options...)
		}, options...)
}

func noKey(method string) error {
	return status.Errorf(codes.InvalidArgument, "%s has no routing key; pass annulus.OwnerOf(key) as a call option", method)
}

// UnaryInterceptor routes the unary calls of an existing connection. Calls without a key stay on that
// connection. Later interceptors in its chain run once per attempt.
func (c *Conn) UnaryInterceptor() grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, message, reply any, base *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		request, routed := c.request(ctx, method, message, options)
		if !routed {
			return invoke(ctx, method, message, reply, base, options...)
		}
		return withStatus(c.router.Do(ctx, request, func(ctx context.Context, target Target) error {
			node, release, err := c.acquire(target, false)
			if err != nil {
				return err
			}
			defer release()
			var r response
			var reached peer.Peer
			observed := append(slices.Clip(options), grpc.Header(&r.header), grpc.Trailer(&r.trailer), grpc.Peer(&reached))
			r.err = invoke(stamped(ctx, target, request), method, message, reply, node, observed...)
			r.sent = reached.Addr != nil
			return c.interpret(target, r)
		}))
	}
}

func (c *Conn) request(ctx context.Context, method string, message any, options []grpc.CallOption) (Request, bool) {
	for _, option := range slices.Backward(options) {
		switch request := option.(type) {
		case Request:
			return request, true
		case *Request:
			return *request, true
		}
	}
	if c.config.Route == nil {
		return Request{}, false
	}
	return c.config.Route(ctx, method, message)
}

func (c *Conn) address(node *Member) string {
	if c.config.Service {
		return node.Service
	}
	return node.Endpoint
}

func (c *Conn) acquire(target Target, uploads bool) (node *grpc.ClientConn, release func(), err error) {
	if table := c.router.client.table.Load(); c.pruned.Load() != table {
		c.pruned.Store(table)
		addresses := make(map[string]bool, len(table.members))
		for _, member := range table.members {
			addresses[c.address(member)] = true
		}
		c.pool.Retain(addresses)
	}
	address := c.address(target.Node)
	if address == "" {
		return nil, nil, fmt.Errorf("%w: %s has no service address; start its agent with --service", ErrUnavailable, target.Node.NodeID)
	}
	if uploads {
		return c.pool.AcquireForUpload(address)
	}
	return c.pool.Acquire(address)
}

// stamped adds the routing headers, and replaces any that the caller copied from an incoming request.
func stamped(ctx context.Context, target Target, request Request) context.Context {
	md, found := metadata.FromOutgoingContext(ctx)
	if !found {
		md = metadata.MD{}
	}
	target.Stamp(func(name, value string) { md.Set(name, value) })
	md.Set(headerKey, string(request.Key))
	return metadata.NewOutgoingContext(ctx, md)
}

// A response is the result of one attempt, as gRPC reports it.
type response struct {
	header, trailer metadata.MD
	err             error
	// sent is false if the call failed before it had a connection.
	sent bool
}

func (r response) get(name string) string {
	for _, md := range []metadata.MD{r.trailer, r.header} {
		if values := md[name]; len(values) > 0 {
			return values[0]
		}
	}
	return ""
}

// interpret converts a response into the error that the router expects.
func (c *Conn) interpret(target Target, r response) error {
	code, rejection := status.Code(r.err), Rejection(r.get)
	// Another program at the address does not say whether the call was misdirected.
	suspicious := r.get(headerMisdirected) == "" && (rejection != nil || code == codes.Unimplemented)
	if suspicious || r.get(headerMisdirected) == "true" {
		c.pool.Drop(c.address(target.Node), reconnectInterval)
	}
	if version := target.Route.Table.Version(); rejection == nil && nodeEpoch(r.get) > version.Epoch {
		// A node with a newer epoch forwarded the request. The next one should go directly.
		c.router.client.requestRefresh(version)
	}
	kind := errUnserved
	if r.sent {
		kind = ErrOutcomeUnknown
	}
	switch {
	case r.err == nil:
		return nil
	case errors.Is(rejection, ErrUnavailable):
		return fmt.Errorf("%w: the node refused the request: %s", errUnserved, status.Convert(r.err).Message())
	case rejection != nil:
		return fmt.Errorf("%w: %s", rejection, status.Convert(r.err).Message())
	case code == codes.DeadlineExceeded:
		return fmt.Errorf("%w: %w", kind, context.DeadlineExceeded)
	// Only a server sends trailers, so an error without them comes from the transport. A proxy can send them too,
	// but it does not say whether the call was misdirected.
	case len(r.trailer) == 0 && code == codes.Canceled,
		code == codes.Unavailable && (len(r.trailer) == 0 || r.get(headerMisdirected) == ""):
		return fmt.Errorf("%w: %s", kind, status.Convert(r.err).Message())
	}
	return r.err
}

// A statusError is an error of the router with a gRPC code.
type statusError struct {
	error
	code codes.Code
}

func (e statusError) GRPCStatus() *status.Status { return status.New(e.code, e.Error()) }

func (e statusError) Unwrap() error { return e.error }

func withStatus(err error) error {
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		return statusError{err, codes.DeadlineExceeded}
	case errors.Is(err, context.Canceled), errors.Is(err, ErrClosed):
		return statusError{err, codes.Canceled}
	case errors.Is(err, ErrOutcomeUnknown):
		return statusError{err, codes.Unknown}
	case errors.Is(err, ErrUnavailable), errors.Is(err, ErrStale):
		return statusError{err, codes.Unavailable}
	case errors.Is(err, ErrNoOwner):
		return statusError{err, codes.FailedPrecondition}
	}
	return err
}
