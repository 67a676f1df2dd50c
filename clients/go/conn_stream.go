package annulus

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// StreamInterceptor is [Conn.UnaryInterceptor] for streaming calls. [RouterConfig.Timeout] limits their
// retries, but not the wait for a response.
func (c *Conn) StreamInterceptor() grpc.StreamClientInterceptor {
	return func(ctx context.Context, desc *grpc.StreamDesc, base *grpc.ClientConn, method string, streamer grpc.Streamer, options ...grpc.CallOption) (grpc.ClientStream, error) {
		request, routed := c.request(ctx, method, nil, options)
		if !routed {
			return streamer(ctx, desc, base, method, options...)
		}
		options = slices.Clone(options)
		s := &routedStream{conn: c, ctx: ctx, request: request, uploads: desc.ClientStreams, ready: make(chan struct{})}
		s.open = func(ctx context.Context, node *grpc.ClientConn) (grpc.ClientStream, error) {
			return streamer(ctx, desc, node, method, options...)
		}
		if !desc.ClientStreams {
			return s, nil
		}
		if s.route(nil); s.err != nil {
			return nil, s.err
		}
		return &openStream{ClientStream: s.stream, conn: c, target: s.target}, nil
	}
}

// A routedStream is a call with one request. It keeps the request until a node starts its response.
type routedStream struct {
	conn    *Conn
	ctx     context.Context
	request Request
	open    func(context.Context, *grpc.ClientConn) (grpc.ClientStream, error)
	uploads bool
	sent    bool

	// ready is closed once the fields below are final.
	ready  chan struct{}
	stream grpc.ClientStream
	target Target
	err    error
}

// route opens the stream. With a message, it also sends that and waits for the response to start.
func (s *routedStream) route(message any) {
	defer close(s.ready)
	s.err = withStatus(s.conn.router.Do(s.ctx, s.request, func(_ context.Context, target Target) error {
		node, release, err := s.conn.acquire(target, s.uploads)
		if err != nil {
			return err
		}
		// The stream outlives the attempt, so it runs on the caller's context.
		s.target = target
		if s.stream, err = s.open(stamped(s.ctx, target, s.request), node); err != nil {
			s.stream = nil
			release()
			return s.conn.interpret(target, response{err: err})
		}
		var r response
		if message != nil {
			r = sendOnly(s.stream, message)
		}
		context.AfterFunc(s.stream.Context(), release)
		return s.conn.interpret(target, r)
	}))
}

// sendOnly sends a stream's only request, and waits for the headers or the end of the response.
func sendOnly(stream grpc.ClientStream, message any) response {
	r := response{sent: true}
	if r.err = stream.SendMsg(message); r.err != nil && r.err != io.EOF {
		return r
	}
	if r.err = stream.CloseSend(); r.err != nil {
		return r
	}
	if r.header, r.err = stream.Header(); r.header == nil && r.err == nil {
		// The stream has ended without a message, so nothing is decoded.
		if err := stream.RecvMsg(nil); err != io.EOF {
			r.err = err
		}
		r.trailer = stream.Trailer()
	}
	return r
}

func (s *routedStream) SendMsg(message any) error {
	if s.sent || message == nil {
		return status.Error(codes.Internal, "this call takes exactly one request")
	}
	s.sent = true
	// The caller may reuse the message while a retry still needs it.
	if m, ok := message.(proto.Message); ok {
		message = proto.Clone(m)
	}
	go s.route(message)
	return nil
}

func (s *routedStream) CloseSend() error { return nil }

func (s *routedStream) Context() context.Context { return s.ctx }

func (s *routedStream) wait() error {
	select {
	case <-s.ready:
		return s.err
	case <-s.ctx.Done():
		return withStatus(s.ctx.Err())
	}
}

func (s *routedStream) Header() (metadata.MD, error) {
	if s.wait() != nil {
		return nil, nil // RecvMsg returns the error, as for any gRPC stream.
	}
	return s.stream.Header()
}

func (s *routedStream) RecvMsg(message any) error {
	if err := s.wait(); err != nil {
		return err
	}
	err := s.stream.RecvMsg(message)
	if status.Code(err) != codes.Unavailable || s.request.Idempotent {
		return err
	}
	// The response has begun, so the node may have applied the request.
	return withStatus(fmt.Errorf("%w: %s", ErrOutcomeUnknown, status.Convert(err).Message()))
}

func (s *routedStream) Trailer() metadata.MD {
	select {
	case <-s.ready:
		if s.stream != nil {
			return s.stream.Trailer()
		}
	default:
	}
	return nil
}

// An openStream is a call with a stream of requests, which cannot be sent again. After a rejection, it
// refreshes the snapshot for the caller's own retry.
type openStream struct {
	grpc.ClientStream
	conn   *Conn
	target Target
}

func (s *openStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil || err == io.EOF {
		return err
	}
	r := response{trailer: s.Trailer(), err: err, sent: true}
	cause := s.conn.interpret(s.target, r)
	if Rejection(r.get) != nil {
		s.conn.router.client.requestRefresh(s.target.Route.Table.Version())
		return statusError{cause, status.Code(err)}
	}
	// gRPC reports a broken connection as Unavailable, although the node may have applied the requests.
	if status.Code(err) == codes.Unavailable && errors.Is(cause, ErrOutcomeUnknown) {
		return withStatus(cause)
	}
	return err
}
