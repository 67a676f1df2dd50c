// Package exclusivegrpc is the gRPC middleware for a service on an exclusive ring. It is separate from package
// exclusive so that HTTP services do not link gRPC.
//
// The hooks are HTTP calls to the same address as the gRPC calls; [Split] serves both on one port.
// Forwarding works for any protobuf service, and uses plaintext unless the service has [exclusive.WithTLS].
//
// A call that was not applied fails with UNAVAILABLE and the trailer annulus-refused. One that may have been applied
// fails with UNKNOWN. A slot cannot move while a handler runs for it, so end streams when [exclusive.Leaving] is done.
package exclusivegrpc

import (
	"cmp"
	"context"
	"fmt"
	"runtime/debug"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"annulus.invalid/client/exclusive"
)

// KeyFunc returns a call's key. If it reports false, the call bypasses the middleware.
//
// method has the form "/package.Service/Method". request is the call's request message. It is nil if the client
// streams, and for a streaming method that is not in protobuf's global registry, where generated code puts it.
type KeyFunc func(ctx context.Context, method string, request any) (key string, ok bool)

// MetadataKey is the default [KeyFunc]. It reads annulus-key-bin, which the routers of all Annulus clients send.
func MetadataKey(ctx context.Context, _ string, _ any) (string, bool) {
	if values := metadata.ValueFromIncomingContext(ctx, "annulus-key-bin"); len(values) > 0 {
		return values[0], true
	}
	return "", false
}

// Interceptors admits, holds and forwards calls. Install both [Interceptors.Unary] and [Interceptors.Stream], last
// in their chains: earlier interceptors see the responses of a forwarded call as untyped messages.
// Handlers find the slot with [exclusive.FromContext].
type Interceptors struct {
	service *exclusive.Service
	key     KeyFunc
	peers   pool
}

// New returns the interceptors for a service. A nil key means [MetadataKey]. They need no closing.
func New(service *exclusive.Service, key KeyFunc) *Interceptors {
	if key == nil {
		key = MetadataKey
	}
	return &Interceptors{service: service, key: key, peers: pool{tls: service.TLS()}}
}

// ServerOptions returns the options that add both interceptors to a server's chains.
func (i *Interceptors) ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(i.Unary), grpc.ChainStreamInterceptor(i.Stream)}
}

// Unary is a [grpc.UnaryServerInterceptor].
func (i *Interceptors) Unary(ctx context.Context, request any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	key, ok := i.key(ctx, info.FullMethod, request)
	if !ok {
		return handler(ctx, request)
	}
	admission, forward, err := i.admit(ctx, key)
	if err != nil {
		return nil, err
	}
	if forward != nil {
		return i.forwardUnary(ctx, info.FullMethod, forward, request)
	}
	defer admission.Done()
	response, err := handler(admission.Context(ctx), request)
	if fenced := check(admission); fenced != nil {
		return nil, fenced
	}
	return response, err
}

// Stream is a [grpc.StreamServerInterceptor]. It checks the lease and the slot before each response message.
func (i *Interceptors) Stream(server any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	var request proto.Message
	if !info.IsClientStream {
		request = newRequest(info.FullMethod)
	}
	if request != nil {
		if err := stream.RecvMsg(request); err != nil {
			return err
		}
		stream = &replayStream{stream, request}
	}
	ctx := stream.Context()
	key, ok := i.key(ctx, info.FullMethod, request)
	if !ok {
		return handler(server, stream)
	}
	admission, forward, err := i.admit(ctx, key)
	if err != nil {
		return err
	}
	if forward != nil {
		return i.forwardStream(stream, info.FullMethod, forward)
	}
	run := func() error {
		defer admission.Done()
		err := handler(server, &checkedStream{stream, admission.Context(ctx), admission})
		return cmp.Or(check(admission), err)
	}
	if admission.Closed() == nil {
		return run()
	}
	return untilClosed(admission, run)
}

// untilClosed returns early if the request is closed. Only that ends the handler's blocked sends and receives.
func untilClosed(admission *exclusive.Admission, run func() error) error {
	outcome := make(chan func() error, 1)
	go func() {
		// The caller's goroutine may have an interceptor that recovers.
		defer func() {
			if cause := recover(); cause != nil {
				stack := debug.Stack()
				outcome <- func() error { panic(fmt.Sprintf("%v\n%s", cause, stack)) }
			}
		}()
		err := run()
		outcome <- func() error { return err }
	}()
	select {
	case result := <-outcome:
		return result()
	case <-admission.Closed():
		return check(admission)
	}
}

func (i *Interceptors) admit(ctx context.Context, key string) (*exclusive.Admission, *exclusive.Forward, error) {
	admission, forward, err := i.service.Admit(ctx, key, func(name string) string {
		if values := metadata.ValueFromIncomingContext(ctx, strings.ToLower(name)); len(values) > 0 {
			return values[0]
		}
		return ""
	})
	if err != nil {
		return nil, nil, refuse(ctx, err)
	}
	return admission, forward, nil
}

// refuse sets no header, because routers expect a refusal to be a trailers-only response.
func refuse(ctx context.Context, err error) error {
	// This fails only if the call has ended.
	_ = grpc.SetTrailer(ctx, metadata.Pairs(exclusive.HeaderRefused, "unavailable"))
	return status.Error(codes.Unavailable, err.Error())
}

func check(admission *exclusive.Admission) error {
	if err := admission.Check(); err != nil {
		return status.Error(codes.Unknown, err.Error())
	}
	return nil
}

type checkedStream struct {
	grpc.ServerStream
	ctx       context.Context
	admission *exclusive.Admission
}

func (s *checkedStream) Context() context.Context { return s.ctx }

func (s *checkedStream) SendHeader(header metadata.MD) error {
	if err := check(s.admission); err != nil {
		return err
	}
	return s.ServerStream.SendHeader(header)
}

func (s *checkedStream) SendMsg(message any) error {
	if err := check(s.admission); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(message)
}

// newRequest returns an empty request message for a method, or nil if the method is not registered.
func newRequest(method string) proto.Message {
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	found, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	descriptor, ok := found.(protoreflect.MethodDescriptor)
	if !ok {
		return nil
	}
	input, err := protoregistry.GlobalTypes.FindMessageByName(descriptor.Input().FullName())
	if err != nil {
		return nil
	}
	return input.New().Interface()
}

// replayStream delivers the request that was read for its key.
type replayStream struct {
	grpc.ServerStream
	request proto.Message
}

func (s *replayStream) RecvMsg(message any) error {
	if s.request == nil {
		return s.ServerStream.RecvMsg(message)
	}
	target, ok := message.(protoadapt.MessageV1)
	if !ok {
		return status.Errorf(codes.Internal, "cannot decode the request into %T, which is not a protobuf message", message)
	}
	encoded, err := proto.Marshal(s.request)
	s.request = nil
	if err != nil {
		return err
	}
	return proto.Unmarshal(encoded, protoadapt.MessageV2Of(target))
}
