package exclusivegrpc

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"annulus.invalid/client/exclusive"
)

// opaque carries a message of any type: protobuf keeps unknown fields, and encodes them again.
type opaque = emptypb.Empty

func (i *Interceptors) forwardUnary(ctx context.Context, method string, to *exclusive.Forward, request any) (any, error) {
	var response *opaque
	send := func(owner grpc.ClientStream) error {
		// RecvMsg reports a failure to send.
		_ = owner.SendMsg(request)
		return nil
	}
	setHeader := func(header metadata.MD) error { return grpc.SetHeader(ctx, header) }
	err := i.forward(ctx, method, to, send, setHeader, func(message *opaque) error {
		response = message
		return nil
	})
	if err != nil {
		return nil, err
	}
	if response == nil {
		return nil, status.Errorf(codes.Unknown, "the owner %s sent no response message: the request may have been applied", to.Node)
	}
	return response, nil
}

func (i *Interceptors) forwardStream(caller grpc.ServerStream, method string, to *exclusive.Forward) error {
	send := func(owner grpc.ClientStream) error {
		for {
			message := new(opaque)
			if err := caller.RecvMsg(message); err == io.EOF {
				return nil
			} else if err != nil {
				return err
			}
			if owner.SendMsg(message) != nil {
				return nil
			}
		}
	}
	return i.forward(caller.Context(), method, to, send, caller.SendHeader, func(message *opaque) error {
		return caller.SendMsg(message)
	})
}

// forward relays one call. send runs beside the responses, and its error cancels the call.
func (i *Interceptors) forward(ctx context.Context, method string, to *exclusive.Forward,
	send func(grpc.ClientStream) error, onHeader func(metadata.MD) error, onMessage func(*opaque) error,
) error {
	// The epoch goes in the header, or in the trailer of a response that has none.
	trailer := metadata.Pairs(exclusive.HeaderEpoch, to.Epoch)
	defer func() { _ = grpc.SetTrailer(ctx, trailer) }()
	unreachable := func(err error) error {
		return refuse(ctx, fmt.Errorf("cannot connect to the owner %s (%v): %w", to.Node, err, exclusive.ErrUnavailable))
	}

	conn, release, err := i.peers.get(to.Address)
	if err != nil {
		return unreachable(err)
	}
	defer release()
	var gotStatus atomic.Bool
	md, options := outgoing(ctx, to)
	call, forwarding := i.service.Track(context.WithValue(metadata.NewOutgoingContext(ctx, md), gotStatusKey{}, &gotStatus), to)
	defer forwarding.Done()
	owner, err := conn.NewStream(call, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, options...)
	if err != nil {
		return unreachable(err)
	}
	go func() {
		if send(owner) != nil {
			// A half-close would tell the owner that the request is complete.
			forwarding.Done()
		} else {
			_ = owner.CloseSend()
		}
	}()

	header, _ := owner.Header()
	forwarding.Started()
	if header != nil {
		header.Set(exclusive.HeaderEpoch, to.Epoch)
		trailer = nil
		if err := onHeader(header); err != nil {
			return err
		}
	}
	for {
		message := new(opaque)
		if err = owner.RecvMsg(message); err != nil {
			break
		}
		if err := onMessage(message); err != nil {
			return err
		}
	}
	ownerTrailer := owner.Trailer()
	ownerTrailer.Delete(exclusive.HeaderEpoch)
	trailer = metadata.Join(trailer, ownerTrailer)
	switch {
	case err == io.EOF:
		return nil
	case gotStatus.Load():
		return err
	case ctx.Err() != nil:
		return status.FromContextError(ctx.Err()).Err()
	default:
		if call.Err() != nil {
			err = context.Cause(call)
		}
		// gRPC reports a broken connection as UNAVAILABLE, which would invite a retry.
		return status.Errorf(codes.Unknown, "the owner %s did not respond (%v): the request may have been applied", to.Node, err)
	}
}

func outgoing(ctx context.Context, to *exclusive.Forward) (metadata.MD, []grpc.CallOption) {
	md, ok := metadata.FromIncomingContext(ctx)
	if !ok {
		md = metadata.MD{}
	}
	var options []grpc.CallOption
	if authority := md.Get(":authority"); len(authority) > 0 {
		options = append(options, grpc.CallAuthority(authority[0]))
	}
	md.Delete(":authority")
	// Compression is negotiated per hop.
	md.Delete("grpc-accept-encoding")
	caller := "unknown"
	if from, ok := peer.FromContext(ctx); ok && from.Addr != nil {
		if host, _, err := net.SplitHostPort(from.Addr.String()); err == nil {
			caller = host
		}
	}
	md.Set("x-forwarded-for", strings.Join(append(md.Get("x-forwarded-for"), caller), ", "))
	md.Set(exclusive.HeaderGeneration, to.Generation)
	md.Set(exclusive.HeaderEpoch, to.Epoch)
	md.Set(exclusive.HeaderHops, to.Hops)
	return md, options
}

type gotStatusKey struct{}

// statusWatcher tells a status that the owner sent from one that the gRPC client made up.
type statusWatcher struct{}

func (statusWatcher) HandleRPC(ctx context.Context, event stats.RPCStats) {
	if _, ok := event.(*stats.InTrailer); ok {
		if got, ok := ctx.Value(gotStatusKey{}).(*atomic.Bool); ok {
			got.Store(true)
		}
	}
}

func (statusWatcher) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (statusWatcher) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (statusWatcher) HandleConn(context.Context, stats.ConnStats)                       {}
