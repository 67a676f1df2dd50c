package exclusivegrpc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"annulus.invalid/client/exclusive"
)

const hookSecret = "test-secret"

func TestMain(m *testing.M) {
	if err := os.Setenv("ANNULUS_HOOK_SECRET", hookSecret); err != nil {
		panic(err)
	}
	m.Run()
}

// node is a service on a ring of two slots. The test plays its sidecar.
type node struct {
	pb.UnimplementedTestServiceServer
	t                      *testing.T
	name, address, session string
	server                 *grpc.Server
	hooks                  *http.Server
	client                 pb.TestServiceClient
	// during runs in each handler, before each response message.
	during atomic.Pointer[func(context.Context) error]
}

func start(t *testing.T, name string, key KeyFunc, more ...exclusive.Option) *node {
	service, err := exclusive.NewWith(exclusive.Options{HoldTime: 20 * time.Millisecond}, more...)
	equal(t, err, nil)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	equal(t, err, nil)
	grpcListener, httpListener := Split(listener)
	recovery := grpc.ChainUnaryInterceptor(func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (_ any, err error) {
		defer func() {
			if recover() != nil {
				err = status.Error(codes.Internal, "panic")
			}
		}()
		return handler(ctx, request)
	})
	n := &node{t: t, name: name, address: listener.Addr().String(), hooks: &http.Server{Handler: service.Hooks()},
		server: grpc.NewServer(append([]grpc.ServerOption{recovery}, New(service, key).ServerOptions()...)...)}
	pb.RegisterTestServiceServer(n.server, n)
	go n.server.Serve(grpcListener)
	go n.hooks.Serve(httpListener)
	conn, err := grpc.NewClient(n.address, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithAuthority("shop"))
	equal(t, err, nil)
	t.Cleanup(func() { conn.Close(); n.server.Stop(); n.hooks.Close() })
	n.client = pb.NewTestServiceClient(conn)
	attached := n.onSlots("attach", "5")
	n.session = attached["session"].(string)
	n.hook("lease", `{"instance": %q, "asked_ms": 0, "lease_ms": 600000}`, attached["instance"])
	return n
}

func startPair(t *testing.T, key KeyFunc) (front, owner *node) {
	front, owner = start(t, "n1", key), start(t, "n2", key)
	owner.onSlots("gained", "5")
	front.routeTo(owner)
	return front, owner
}

func (n *node) hook(name, format string, args ...any) (reply map[string]any) {
	client := http.Client{Timeout: 5 * time.Second}
	request, _ := http.NewRequest("POST", "http://"+n.address+"/annulus/"+name, strings.NewReader(fmt.Sprintf(format, args...)))
	request.Header.Set("Annulus-Hook-Secret", hookSecret)
	response, err := client.Do(request)
	if err == nil {
		defer response.Body.Close()
		err = json.NewDecoder(response.Body).Decode(&reply)
	}
	if err != nil {
		n.t.Errorf("%s: %v", name, err)
	}
	return reply
}

func (n *node) onSlots(name, term string) map[string]any {
	return n.hook(name, `{"session": %q, "ring": "r", "node": %q, "generation": "1", "hash": "xxh3-64", "seed": "0",
		"slot_bits": 1, "slots": [0, 1], "terms": [%[3]q, %[3]q]}`, n.session, n.name, term)
}

func (n *node) routeTo(owner *node) {
	n.hook("routes", `{"generation": "1", "epoch": "7", "owners": [0, 0], "nodes": [{"node": %q, "service": %q}]}`, owner.name, owner.address)
}

func (n *node) intercept(during func(context.Context) error) { n.during.Store(&during) }

func (n *node) echo(ctx context.Context, request *pb.Payload) (*pb.Payload, error) {
	if during := n.during.Load(); during != nil {
		if err := (*during)(ctx); err != nil {
			return nil, err
		}
	}
	owned, _ := exclusive.FromContext(ctx)
	return payload(fmt.Sprintf("%s term %d: %s", n.name, owned.Term, request.GetBody())), nil
}

func (n *node) UnaryCall(ctx context.Context, request *pb.SimpleRequest) (*pb.SimpleResponse, error) {
	echo, err := n.echo(ctx, request.Payload)
	return &pb.SimpleResponse{Payload: echo}, err
}

func (n *node) StreamingOutputCall(request *pb.StreamingOutputCallRequest, stream pb.TestService_StreamingOutputCallServer) error {
	echo, err := n.echo(stream.Context(), request.Payload)
	if err == nil {
		// The interceptor must fail the call even if the handler ignores this error.
		_ = stream.Send(&pb.StreamingOutputCallResponse{Payload: echo})
	}
	return err
}

func (n *node) FullDuplexCall(stream pb.TestService_FullDuplexCallServer) error {
	for {
		request, err := stream.Recv()
		if err == io.EOF {
			return nil
		}
		if err == nil {
			err = n.StreamingOutputCall(request, stream)
		}
		if err != nil {
			return err
		}
	}
}

func payload(text string) *pb.Payload { return &pb.Payload{Body: []byte(text)} }

func keyed(t *testing.T, pairs ...string) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
	t.Cleanup(cancel)
	return metadata.AppendToOutgoingContext(ctx, append(pairs, "annulus-key-bin", "\xffkey")...)
}

type result struct {
	body            string
	code            codes.Code
	header, trailer metadata.MD
}

// each runs a test with a unary call and with a server stream.
func each(t *testing.T, test func(t *testing.T, call func(context.Context, *node) result)) {
	t.Run("unary", func(t *testing.T) {
		test(t, func(ctx context.Context, n *node) (r result) {
			response, err := n.client.UnaryCall(ctx, &pb.SimpleRequest{Payload: payload("hi")}, grpc.Header(&r.header), grpc.Trailer(&r.trailer))
			r.body, r.code = string(response.GetPayload().GetBody()), status.Code(err)
			return r
		})
	})
	t.Run("stream", func(t *testing.T) {
		test(t, func(ctx context.Context, n *node) (r result) {
			stream, err := n.client.StreamingOutputCall(ctx, &pb.StreamingOutputCallRequest{Payload: payload("hi")}, grpc.Header(&r.header), grpc.Trailer(&r.trailer))
			for err == nil {
				var response *pb.StreamingOutputCallResponse
				response, err = stream.Recv()
				r.body += string(response.GetPayload().GetBody())
			}
			if err != io.EOF {
				r.code = status.Code(err)
			}
			return r
		})
	})
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func wantRefused(t *testing.T, got result) {
	t.Helper()
	equal(t, fmt.Sprint(got.code, got.trailer["annulus-refused"], len(got.header)), "Unavailable [unavailable] 0")
}

func wantUnknown(t *testing.T, got result) {
	t.Helper()
	equal(t, fmt.Sprint(got.code, got.trailer["annulus-refused"], got.body), "Unknown []")
}

func TestForwardingKeepsMessagesMetadataAndDeadline(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, owner := startPair(t, nil)
		owner.intercept(func(ctx context.Context) error {
			md, _ := metadata.FromIncomingContext(ctx)
			_, deadline := ctx.Deadline()
			seen := fmt.Sprint(md["x-user"], md[":authority"], md["annulus-generation"], md["annulus-epoch"], md["annulus-hops"], deadline)
			return errors.Join(grpc.SetHeader(ctx, metadata.Pairs("seen", seen)), grpc.SetTrailer(ctx, metadata.Pairs("sum", "9")))
		})
		got := call(keyed(t, "x-user", "42"), front)
		equal(t, got.body, "n2 term 5: hi")
		equal(t, fmt.Sprint(got.code, got.header["seen"], got.header["annulus-epoch"], got.trailer["sum"]), "OK [[42] [shop] [1] [7] [2] true] [7] [9]")
		equal(t, call(t.Context(), front).body, "n1 term 0: hi")
	})
}

func TestCostOfAForwardedCallCountsOnlyAtTheOwner(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, owner := startPair(t, nil)
		owner.intercept(func(ctx context.Context) error {
			exclusive.SetCost(ctx, 40)
			return nil
		})
		equal(t, call(keyed(t), front).code, codes.OK)
		for n, want := range map[*node]string{front: "[] 0", owner: "[40] 1"} {
			load := n.hook("lease", "{}")["load"].(map[string]any)
			equal(t, fmt.Sprint(load["costs"], load["requests"]), want)
		}
	})
}

func TestKeyCanComeFromTheRequest(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, _ := startPair(t, func(_ context.Context, _ string, request any) (string, bool) {
			return string(request.(interface{ GetPayload() *pb.Payload }).GetPayload().Body), true
		})
		equal(t, call(t.Context(), front).body, "n2 term 5: hi")
	})
}

func TestOwnersErrorReachesTheCaller(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, owner := startPair(t, nil)
		owner.intercept(func(context.Context) error { return status.Error(codes.Unavailable, "no database") })
		got := call(keyed(t), front)
		equal(t, fmt.Sprint(got.code, got.trailer["annulus-refused"], got.trailer["annulus-epoch"]), "Unavailable [] [7]")
	})
}

func TestCallThatWasNotAppliedIsRefused(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, owner := startPair(t, nil)
		wantRefused(t, call(keyed(t, "annulus-hops", "4"), front))
		wantRefused(t, call(keyed(t, "annulus-generation", "1", "annulus-epoch", "8"), front))
		owner.onSlots("release", "5")
		wantRefused(t, call(keyed(t), front))
		owner.routeTo(front)
		wantRefused(t, call(keyed(t), front))

		gone := start(t, "n3", nil)
		gone.server.Stop()
		gone.hooks.Close()
		front.routeTo(gone)
		wantRefused(t, call(keyed(t), front))
	})
}

func TestCallWhoseSlotWasTakenIsNotAcknowledged(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		_, owner := startPair(t, nil)
		owner.intercept(func(context.Context) error { owner.onSlots("attach", "6"); return nil })
		wantUnknown(t, call(keyed(t), owner))
	})
}

func TestOwnerThatDiesDuringACallGivesUnknown(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, owner := startPair(t, nil)
		owner.intercept(func(ctx context.Context) error {
			go owner.server.Stop()
			<-ctx.Done()
			<-t.Context().Done()
			return nil
		})
		wantUnknown(t, call(keyed(t), front))
	})
}

func TestForwardedStreamDelaysAReleaseUntilItEnds(t *testing.T) {
	front, owner := startPair(t, nil)
	stream, err := front.client.FullDuplexCall(keyed(t))
	equal(t, err, nil)
	exchange := func(text string) {
		equal(t, stream.Send(&pb.StreamingOutputCallRequest{Payload: payload(text)}), nil)
		response, err := stream.Recv()
		equal(t, err, nil)
		equal(t, string(response.Payload.Body), "n2 term 5: "+text)
	}
	exchange("a")
	released := make(chan map[string]any, 1)
	go func() { released <- owner.onSlots("release", "5") }()
	for ctx := keyed(t); err == nil; {
		_, err = owner.client.UnaryCall(ctx, &pb.SimpleRequest{})
	}
	exchange("b")
	equal(t, len(released), 0)
	equal(t, stream.CloseSend(), nil)
	_, err = stream.Recv()
	equal(t, err, io.EOF)
	equal(t, (<-released)["cursor"] != nil, true)
}

func TestPanickingHandlerEndsItsCall(t *testing.T) {
	_, owner := startPair(t, nil)
	owner.intercept(func(context.Context) error { panic("bug") })
	_, err := owner.client.UnaryCall(keyed(t), &pb.SimpleRequest{})
	equal(t, status.Code(err), codes.Internal)
	equal(t, owner.onSlots("release", "5")["cursor"] != nil, true)
}

func TestSharedPortStaysOpenUntilBothServersHaveStopped(t *testing.T) {
	n := start(t, "n1", nil)
	silent, err := net.Dial("tcp", n.address)
	equal(t, err, nil)
	defer silent.Close()
	_, err = n.client.UnaryCall(t.Context(), &pb.SimpleRequest{})
	equal(t, err, nil)
	n.server.GracefulStop()
	http.DefaultClient.CloseIdleConnections()
	equal(t, n.hook("lease", "{}")["session"], any(n.session))
	n.hooks.Close()
	_, err = net.Dial("tcp", n.address)
	equal(t, err != nil, true)
}
