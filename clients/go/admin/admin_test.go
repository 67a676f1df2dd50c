package admin

import (
	"bytes"
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/testnet"
)

// A fakeServer answers joins from a script, and succeeds once that has run out.
type fakeServer struct {
	annulusv1.UnimplementedAdminServer
	cluster byte

	mu     sync.Mutex
	script []reply
	ids    [][]byte
}

type reply func(context.Context) error

func named(code codes.Code, reason string) reply {
	return func(context.Context) error {
		s, _ := status.New(code, "message").WithDetails(&errdetails.ErrorInfo{Domain: "annulus", Reason: reason})
		return s.Err()
	}
}

func hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func (s *fakeServer) JoinNode(ctx context.Context, request *annulusv1.JoinNodeRequest) (*annulusv1.MutationResponse, error) {
	s.mu.Lock()
	s.ids = append(s.ids, request.RequestId)
	attempt := len(s.ids)
	s.mu.Unlock()
	if attempt <= len(s.script) {
		return nil, s.script[attempt-1](ctx)
	}
	return &annulusv1.MutationResponse{ChangeId: 7}, nil
}

// GetClusterStatus acts as a cluster whose rings do not fit in one response.
func (s *fakeServer) GetClusterStatus(_ context.Context, request *annulusv1.ClusterStatusRequest) (*annulusv1.ClusterStatus, error) {
	if request.Rings != annulusv1.RingDetail_RING_DETAIL_OMITTED {
		return nil, status.Error(codes.OutOfRange, "message too large")
	}
	return &annulusv1.ClusterStatus{ClusterId: bytes.Repeat([]byte{1 + s.cluster}, 16)}, nil
}

func (s *fakeServer) WaitChange(_ context.Context, request *annulusv1.WaitChangeRequest) (*annulusv1.ChangeStatus, error) {
	return &annulusv1.ChangeStatus{State: annulusv1.ChangeState(request.ChangeId)}, nil
}

func connect(t *testing.T, timeout time.Duration, servers ...*fakeServer) *Client {
	config := Config{Timeout: timeout}
	for _, fake := range servers {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		server := grpc.NewServer()
		annulusv1.RegisterAdminServer(server, fake)
		go server.Serve(listener)
		t.Cleanup(server.Stop)
		config.Endpoints = append(config.Endpoints, listener.Addr().String())
	}
	client, err := New(config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func TestMutationsAreRetriedWithOneRequestIDAndFailWithTypedErrors(t *testing.T) {
	unknown, noLeader := named(codes.DeadlineExceeded, "UnknownOutcome"), named(codes.Unavailable, "NoLeader")
	for name, test := range map[string]struct {
		script   []reply
		expected []error
	}{
		"an election":            {[]reply{noLeader, named(codes.Unavailable, "LeaderMoved"), unknown}, []error{nil}},
		"a rejection":            {[]reply{noLeader, named(codes.NotFound, "NotRegistered")}, []error{ErrRefused, NotRegistered}},
		"a stale layout":         {[]reply{named(codes.Aborted, "StaleLayout")}, []error{ErrRefused, StaleLayout}},
		"a ring in recovery":     {[]reply{named(codes.Unavailable, "Recovering")}, []error{ErrRefused, Recovering}},
		"no cluster":             {[]reply{named(codes.Unavailable, "NotInitialised"), named(codes.Unavailable, "NotInitialised")}, []error{ErrRefused, NotInitialised}},
		"a denial after a doubt": {[]reply{unknown, named(codes.ResourceExhausted, "RateLimited")}, []error{ErrOutcomeUnknown}},
	} {
		server, request := &fakeServer{script: test.script}, &annulusv1.JoinNodeRequest{}
		_, err := connect(t, time.Minute, server, server).Join(t.Context(), request)
		for _, expected := range test.expected {
			if !errors.Is(err, expected) {
				t.Errorf("%s: found %v, expected %v", name, err, expected)
			}
		}
		for _, id := range server.ids {
			if len(id) != 16 || !bytes.Equal(id, server.ids[0]) || request.RequestId != nil {
				t.Errorf("%s: the request IDs are %x", name, server.ids)
			}
		}
	}
}

func TestACanceledMutationHasAnUnknownOutcomeAndItsRequestID(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	ids := make(chan []byte, 1)
	server := &fakeServer{}
	server.script = []reply{func(ctx context.Context) error { ids <- server.ids[0]; cancel(); return hang(ctx) }}
	_, err := connect(t, time.Minute, server).Join(ctx, &annulusv1.JoinNodeRequest{})
	e, _ := errors.AsType[*Error](err)
	if !errors.Is(err, ErrOutcomeUnknown) || !errors.Is(err, context.Canceled) || !bytes.Equal(e.RequestID, <-ids) {
		t.Errorf("found %v", err)
	}
}

func TestAHungServerLeavesTimeForTheNext(t *testing.T) {
	t.Parallel()
	server := &fakeServer{script: []reply{hang}}
	if _, err := connect(t, 3*time.Second, server, server).Join(t.Context(), &annulusv1.JoinNodeRequest{}); err != nil {
		t.Error(err)
	}
}

func TestEndpointsOfTwoClustersGetNoMutation(t *testing.T) {
	one, other := &fakeServer{}, &fakeServer{cluster: 1}
	_, err := connect(t, time.Minute, one, other).Join(t.Context(), &annulusv1.JoinNodeRequest{})
	if !errors.Is(err, WrongCluster) || len(one.ids)+len(other.ids) > 0 {
		t.Errorf("found %v", err)
	}
}

func TestAReadFromADeadClusterFailsBeforeItsTimeout(t *testing.T) {
	client, _ := New(Config{Endpoints: []string{testnet.DeadEndpoint(t)}, Timeout: time.Minute})
	if _, err := client.Ring(t.Context(), "users"); !errors.Is(err, ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("found %v", err)
	}
}

func TestWaitReportsHowAChangeEnded(t *testing.T) {
	for state, expected := range map[annulusv1.ChangeState]error{
		annulusv1.ChangeState_CHANGE_STATE_DONE:    nil,
		annulusv1.ChangeState_CHANGE_STATE_ABORTED: ErrChangeAborted,
		annulusv1.ChangeState_CHANGE_STATE_REFUSED: ErrChangeRefused,
	} {
		t.Run(state.String(), func(t *testing.T) {
			t.Parallel()
			change, err := connect(t, 2*time.Second, &fakeServer{}).Wait(t.Context(), "users", uint64(state))
			if !errors.Is(err, expected) || change.GetState() != state {
				t.Errorf("found %v, %v", change, err)
			}
		})
	}
}
