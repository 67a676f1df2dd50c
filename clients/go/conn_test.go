package annulus_test

import (
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulustest"
	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/testnet"
)

// A node serves every method: it reads one request, and responds with its name unless admit fails.
type node struct {
	annulus.Member
	server *grpc.Server
	calls  atomic.Int32
}

type admitFunc func(stream grpc.ServerStream, headers metadata.MD) error

func newNode(t *testing.T, name string, admit admitFunc, options ...grpc.ServerOption) *node {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	n := &node{NodeID: name, Endpoint: testnet.DeadEndpoint(t), Service: listener.Addr().String()}
	n.server = grpc.NewServer(append(options, grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		n.calls.Add(1)
		if err := stream.RecvMsg(new(annulusv1.Refused)); err != nil {
			return err
		}
		if headers, _ := metadata.FromIncomingContext(stream.Context()); admit != nil {
			if err := admit(stream, headers); err != nil {
				return err
			}
		}
		return stream.SendMsg(&annulusv1.Refused{Name: name})
	}))...)
	go n.server.Serve(listener)
	t.Cleanup(n.server.Stop)
	return n
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func refuse(stream grpc.ServerStream, pairs ...string) error {
	stream.SetTrailer(metadata.Pairs(pairs...))
	return status.Error(codes.Unavailable, "refused")
}

// connect puts key "k" on these nodes, at epoch 2.
func connect(t *testing.T, nodes ...*node) (*annulustest.Ring, *annulus.Conn) {
	var members []annulus.Member
	var names []string
	for _, n := range nodes {
		members, names = append(members, n.Member), append(names, n.NodeID)
	}
	ring := annulustest.NewRing(annulustest.Config{RF: len(nodes)}, members...)
	ring.Assign("k", names...)
	conn := annulus.NewConn(annulus.NewRouter(ring.Client(), annulus.RouterConfig{MaxAttempts: 2}), annulus.ConnConfig{Service: true})
	t.Cleanup(func() { conn.Close() })
	return ring, conn
}

// A caller makes one call, and returns the name of the node that answered.
type caller func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) (string, error)

func unary(ctx context.Context, conn grpc.ClientConnInterface, options ...grpc.CallOption) (string, error) {
	var reply annulusv1.Refused
	err := conn.Invoke(ctx, "/test/Call", &annulusv1.Refused{}, &reply, options...)
	return reply.Name, err
}

func streaming(desc grpc.StreamDesc) caller {
	return func(ctx context.Context, conn grpc.ClientConnInterface, options ...grpc.CallOption) (string, error) {
		stream, err := conn.NewStream(ctx, &desc, "/test/Call", options...)
		if err != nil {
			return "", err
		}
		stream.SendMsg(&annulusv1.Refused{})
		stream.CloseSend()
		var reply annulusv1.Refused
		for err == nil {
			err = stream.RecvMsg(&reply)
		}
		if err == io.EOF {
			err = nil
		}
		return reply.Name, err
	}
}

var (
	serverStream = streaming(grpc.StreamDesc{ServerStreams: true})
	bidiStream   = streaming(grpc.StreamDesc{ServerStreams: true, ClientStreams: true})
)

func TestACallIsStampedAndFollowsAMovedSlot(t *testing.T) {
	for _, call := range []caller{unary, serverStream} {
		var moved atomic.Pointer[annulustest.Ring]
		a := newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
			moved.Load().Assign("k", "b")
			return refuse(stream, "annulus-refused", "stale", "annulus-epoch", "3")
		})
		b := newNode(t, "b", func(_ grpc.ServerStream, headers metadata.MD) error {
			for name, value := range map[string]string{
				"annulus-ring": "test", "annulus-node": "b", "annulus-generation": "1", "annulus-epoch": "3", "annulus-hops": "1",
				"annulus-key-bin": "k", "annulus-cluster": "616e6e756c7573746573742072696e67", "own": "kept",
			} {
				if len(headers[name]) != 1 || headers[name][0] != value {
					t.Errorf("%s is %q, expected %q", name, headers[name], value)
				}
			}
			return nil
		})
		ring, conn := connect(t, a, b)
		moved.Store(ring)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "own", "kept", "annulus-epoch", "99")
		if name, err := call(ctx, conn, annulus.OwnerOf("k")); name != "b" || err != nil {
			t.Errorf("found %q, %v", name, err)
		}
	}
}

func TestACallSkipsANodeThatAcceptsNoConnection(t *testing.T) {
	for _, call := range []caller{unary, serverStream, bidiStream} {
		a, b := newNode(t, "a", nil), newNode(t, "b", nil)
		a.Service = testnet.DeadEndpoint(t)
		_, conn := connect(t, a, b)
		if name, err := call(t.Context(), conn, annulus.Request{Key: []byte("k"), AnyReplica: true}); name != "b" || err != nil {
			t.Errorf("found %q, %v", name, err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
		// On a busy machine, the deadline can pass before the router has given up.
		if _, err := call(ctx, conn, annulus.OwnerOf("k")); ctx.Err() == nil && (status.Code(err) != codes.Unavailable || !errors.Is(err, annulus.ErrUnavailable)) {
			t.Errorf("found %v, expected unavailable", err)
		}
		cancel()
	}
}

func TestACallOutlastsItsNodesRestart(t *testing.T) {
	a := newNode(t, "a", nil)
	stopped, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	a.Service = stopped.Addr().String()
	stopped.Close()
	ring, _ := connect(t, a)
	attempts := 0
	restart := func(ctx context.Context, method string, message, reply any, node *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		if attempts++; attempts == 4 {
			listener, err := net.Listen("tcp", a.Service)
			check(t, err)
			go a.server.Serve(listener)
		}
		return invoke(ctx, method, message, reply, node, options...)
	}
	router := annulus.NewRouter(ring.Client(), annulus.RouterConfig{MaxAttempts: 2, Timeout: time.Minute})
	conn := annulus.NewConn(router, annulus.ConnConfig{Service: true, DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(restart)}})
	defer conn.Close()
	if name, err := unary(t.Context(), conn, annulus.OwnerOf("k")); name != "a" || err != nil {
		t.Errorf("found %q, %v", name, err)
	}
}

func TestACallOutlastsTheRestartOfAnOwnerBehindAForwarder(t *testing.T) {
	var refusals atomic.Int32
	_, conn := connect(t, newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
		if refusals.Add(1) <= 3 {
			return refuse(stream, "annulus-refused", "unavailable")
		}
		return nil
	}))
	_, err := unary(t.Context(), conn, annulus.OwnerOf("k"))
	check(t, err)
}

func TestOpenStreamsDelayNoOtherCall(t *testing.T) {
	// A node can close a connection with 80 unread uploads.
	for limit, desc := range map[uint32]grpc.StreamDesc{1024: {ServerStreams: true}, 80: {ClientStreams: true}} {
		_, conn := connect(t, newNode(t, "a", func(stream grpc.ServerStream, headers metadata.MD) error {
			if len(headers["hold"]) > 0 {
				stream.SendHeader(nil)
				<-stream.Context().Done()
			}
			return nil
		}, grpc.MaxConcurrentStreams(limit)))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		for range limit + 76 {
			stream, err := conn.NewStream(metadata.AppendToOutgoingContext(ctx, "hold", "1"), &desc, "/test/Call", annulus.OwnerOf("k"))
			check(t, err)
			check(t, stream.SendMsg(&annulusv1.Refused{}))
		}
		_, err := unary(ctx, conn, annulus.OwnerOf("k"))
		check(t, err)
		cancel()
	}
}

func TestNoRetryStartsTooLateToBeAnswered(t *testing.T) {
	ring, _ := connect(t, newNode(t, "a", nil))
	attempts := 0
	router := annulus.NewRouter(ring.Client(), annulus.RouterConfig{Timeout: 500 * time.Millisecond})
	err := router.Do(t.Context(), annulus.OwnerOf("k"), func(ctx context.Context, _ annulus.Target) error {
		attempts++
		deadline, _ := ctx.Deadline()
		time.Sleep(time.Until(deadline) - 40*time.Millisecond)
		return annulus.ErrSealed
	})
	if attempts != 1 || !errors.Is(err, annulus.ErrUnavailable) {
		t.Errorf("found %v after %d attempts", err, attempts)
	}
}

func TestABrokenStreamOfRequestsHasAnUnknownOutcome(t *testing.T) {
	received := make(chan struct{})
	a := newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
		close(received)
		<-stream.Context().Done()
		return stream.Context().Err()
	})
	go func() { <-received; a.server.Stop() }()
	_, conn := connect(t, a)
	if _, err := bidiStream(t.Context(), conn, annulus.OwnerOf("k")); status.Code(err) != codes.Unknown {
		t.Errorf("found %v", err)
	}
}

func TestAResponseThatBreaksOffHasAnUnknownOutcome(t *testing.T) {
	for _, desc := range []grpc.StreamDesc{{ServerStreams: true}, {ServerStreams: true, ClientStreams: true}} {
		a := newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
			stream.SendMsg(&annulusv1.Refused{})
			<-stream.Context().Done()
			return stream.Context().Err()
		})
		_, conn := connect(t, a)
		stream, err := conn.NewStream(t.Context(), &desc, "/test/Call", annulus.OwnerOf("k"))
		check(t, err)
		check(t, stream.SendMsg(&annulusv1.Refused{}))
		check(t, stream.RecvMsg(new(annulusv1.Refused)))
		a.server.Stop()
		if err := stream.RecvMsg(new(annulusv1.Refused)); status.Code(err) != codes.Unknown {
			t.Errorf("found %v", err)
		}
	}
}

func TestABrokenCallIsRepeatedOnlyIfIdempotent(t *testing.T) {
	for _, call := range []caller{unary, serverStream} {
		for _, idempotent := range []bool{false, true} {
			received := make(chan struct{})
			a := newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
				close(received)
				<-stream.Context().Done()
				return stream.Context().Err()
			})
			go func() { <-received; a.server.Stop() }()
			_, conn := connect(t, a, newNode(t, "b", nil))
			name, err := call(t.Context(), conn, annulus.Request{Key: []byte("k"), AnyReplica: true, Idempotent: idempotent})
			if idempotent && name != "b" || !idempotent && (status.Code(err) != codes.Unknown || !errors.Is(err, annulus.ErrOutcomeUnknown)) {
				t.Errorf("idempotent %v: found %q, %v", idempotent, name, err)
			}
		}
	}
}

func TestANodesOwnErrorPassesThrough(t *testing.T) {
	for _, call := range []caller{unary, serverStream, bidiStream} {
		own := status.Error(codes.Unavailable, "the database is down")
		a := newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
			stream.SetTrailer(metadata.Pairs("annulus-misdirected", "false"))
			return own
		})
		_, conn := connect(t, a)
		if _, err := call(t.Context(), conn, annulus.AnyReplicaOf("k")); !errors.Is(err, own) || a.calls.Load() != 1 {
			t.Errorf("found %v after %d calls", err, a.calls.Load())
		}
	}
}

func TestAProxysErrorHasAnUnknownOutcome(t *testing.T) {
	for _, call := range []caller{unary, serverStream, bidiStream} {
		a := newNode(t, "a", func(grpc.ServerStream, metadata.MD) error {
			return status.Error(codes.Unavailable, "upstream reset")
		})
		_, conn := connect(t, a)
		_, err := call(t.Context(), conn, annulus.Request{Key: []byte("k")})
		if !errors.Is(err, annulus.ErrOutcomeUnknown) || a.calls.Load() != 1 {
			t.Errorf("found %v after %d calls", err, a.calls.Load())
		}
	}
}

// refuseStreams answers each request's data with REFUSED_STREAM, as HAProxy does after its server has failed.
func refuseStreams(conn net.Conn, requests *atomic.Int32) {
	const preface, data, headers, reset, settings, refusedStream = 24, 0, 1, 3, 4, 7
	defer conn.Close()
	io.CopyN(io.Discard, conn, preface)
	conn.Write([]byte{0, 0, 0, settings, 0, 0, 0, 0, 0})
	for head := make([]byte, 9); ; {
		if _, err := io.ReadFull(conn, head); err != nil {
			return
		}
		io.CopyN(io.Discard, conn, int64(head[0])<<16|int64(head[1])<<8|int64(head[2]))
		switch head[3] {
		case headers:
			requests.Add(1)
		case data:
			conn.Write(slices.Concat([]byte{0, 0, 4, reset, 0}, head[5:], []byte{0, 0, 0, refusedStream}))
		}
	}
}

func TestARefusedStreamIsNotRepeated(t *testing.T) {
	for _, call := range []caller{unary, serverStream, bidiStream} {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		check(t, err)
		defer listener.Close()
		proxy := &node{NodeID: "a", Endpoint: testnet.DeadEndpoint(t), Service: listener.Addr().String()}
		go func() {
			for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
				go refuseStreams(conn, &proxy.calls)
			}
		}()
		_, conn := connect(t, proxy)
		_, err = call(t.Context(), conn, annulus.Request{Key: []byte("k")})
		if !errors.Is(err, annulus.ErrOutcomeUnknown) || proxy.calls.Load() != 1 {
			t.Errorf("found %v after %d calls", err, proxy.calls.Load())
		}
	}
}

func TestARejectedStreamOfRequestsReportsTheRejection(t *testing.T) {
	_, conn := connect(t, newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
		return refuse(stream, "annulus-refused", "sealed")
	}))
	if _, err := bidiStream(t.Context(), conn, annulus.OwnerOf("k")); !errors.Is(err, annulus.ErrSealed) || status.Code(err) != codes.Unavailable {
		t.Errorf("found %v", err)
	}
}

func TestInterceptorsLeaveCallsWithoutAKeyOnTheirConnection(t *testing.T) {
	_, conn := connect(t, newNode(t, "a", nil))
	base, err := grpc.NewClient(newNode(t, "base", nil).Service, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithNoProxy(), grpc.WithUnaryInterceptor(conn.UnaryInterceptor()), grpc.WithStreamInterceptor(conn.StreamInterceptor()))
	check(t, err)
	defer base.Close()
	for _, call := range []caller{unary, serverStream, bidiStream} {
		plain, _ := call(t.Context(), base)
		routed, _ := call(t.Context(), base, annulus.OwnerOf("k"))
		if _, err := call(t.Context(), conn); plain != "base" || routed != "a" || status.Code(err) != codes.InvalidArgument {
			t.Errorf("found %q, %q and %v", plain, routed, err)
		}
	}
}

func TestAMisdirectedConnectionIsReplaced(t *testing.T) {
	t.Parallel()
	_, conn := connect(t, newNode(t, "a", func(stream grpc.ServerStream, _ metadata.MD) error {
		return stream.SetHeader(metadata.Pairs("annulus-misdirected", "true"))
	}))
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	for ports := map[string]bool{}; len(ports) < 2; time.Sleep(20 * time.Millisecond) {
		var reached peer.Peer
		_, err := unary(ctx, conn, annulus.OwnerOf("k"), grpc.Peer(&reached))
		check(t, err)
		ports[reached.LocalAddr.String()] = true
	}
}
