package exclusivegrpc

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	pb "google.golang.org/grpc/interop/grpc_testing"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"annulus.invalid/client/exclusive"
)

func TestGraceEndsAStreamThatWaitsForItsCaller(t *testing.T) {
	front, owner := start(t, "n1", nil), start(t, "n2", nil, exclusive.WithGrace(time.Millisecond))
	owner.onSlots("gained", "5")
	front.routeTo(owner)
	stream, err := front.client.FullDuplexCall(keyed(t))
	equal(t, err, nil)
	equal(t, stream.Send(&pb.StreamingOutputCallRequest{}), nil)
	_, err = stream.Recv()
	equal(t, err, nil)
	equal(t, owner.onSlots("release", "5")["cursor"] != nil, true)
	_, err = stream.Recv()
	equal(t, status.Code(err), codes.Unknown)
}

func TestForwardedCallNamesItsCallerAndFailsWhenTheOwnerIsMarkedDown(t *testing.T) {
	each(t, func(t *testing.T, call func(context.Context, *node) result) {
		front, owner := startPair(t, nil)
		callers := make(chan []string, 1)
		owner.intercept(func(ctx context.Context) error {
			front.hook("routes", `{"generation": "1", "epoch": "8", "owners": [0, 0], "down": [0],
				"nodes": [{"node": "n2", "service": %q}]}`, owner.address)
			// The call fails before the hook has replied, and the test must not end until it has.
			callers <- metadata.ValueFromIncomingContext(ctx, "x-forwarded-for")
			<-ctx.Done()
			return nil
		})
		wantUnknown(t, call(keyed(t, "x-forwarded-for", "192.0.2.1"), front))
		equal(t, fmt.Sprint(<-callers), "[192.0.2.1, 127.0.0.1]")
	})
}

// silentFirst keeps its first connection open and ignores it, once the HTTP/2 handshake is done.
type silentFirst struct {
	net.Listener
	first net.Conn
}

func (l *silentFirst) Accept() (conn net.Conn, err error) {
	if l.first == nil {
		if l.first, err = l.Listener.Accept(); err != nil {
			return nil, err
		}
		emptySettings := []byte{0, 0, 0, 4, 0, 0, 0, 0, 0}
		_, _ = l.first.Write(emptySettings)
	}
	return l.Listener.Accept()
}

func serveOwner(t *testing.T, wrap func(net.Listener) net.Listener, options ...grpc.ServerOption) *node {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	equal(t, err, nil)
	owner := &node{name: "n2", address: listener.Addr().String(), server: grpc.NewServer(options...)}
	pb.RegisterTestServiceServer(owner.server, owner)
	go owner.server.Serve(wrap(listener))
	t.Cleanup(owner.server.Stop)
	return owner
}

func TestForwarderLeavesAConnectionThatHasGoneSilent(t *testing.T) {
	front := start(t, "n1", nil)
	front.routeTo(serveOwner(t, func(l net.Listener) net.Listener { return &silentFirst{Listener: l} }))
	// This call keeps the connection in use.
	go front.client.UnaryCall(metadata.AppendToOutgoingContext(t.Context(), "annulus-key-bin", "k"), &pb.SimpleRequest{})
	for range 100 {
		ctx, cancel := context.WithTimeout(keyed(t), 300*time.Millisecond)
		_, err := front.client.UnaryCall(ctx, &pb.SimpleRequest{})
		if cancel(); err == nil {
			return
		}
		equal(t, status.Code(err), codes.DeadlineExceeded)
	}
	t.Fatal("every call took the silent connection")
}

func TestForwardingOverTLSKeepsAnAuthorityThatTheCertificateLacks(t *testing.T) {
	issuer := httptest.NewTLSServer(nil)
	defer issuer.Close()
	owner := serveOwner(t, func(l net.Listener) net.Listener { return l },
		grpc.Creds(credentials.NewTLS(&tls.Config{Certificates: issuer.TLS.Certificates})))
	trusting := issuer.Client().Transport.(*http.Transport).TLSClientConfig
	for config, want := range map[*tls.Config]codes.Code{trusting: codes.OK, {}: codes.Unavailable} {
		front := start(t, "n1", nil, exclusive.WithTLS(config))
		front.routeTo(owner)
		_, err := front.client.UnaryCall(keyed(t), &pb.SimpleRequest{})
		equal(t, status.Code(err), want)
	}
}
