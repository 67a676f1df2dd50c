package annulus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/snapshot"
	"annulus.invalid/client/internal/testnet"
)

const testTimeout = 30 * time.Second

var testCluster = []byte("0123456789abcdef")

// testSnapshot returns a ring of two slots, on nodes a and b.
func testSnapshot(epoch uint64, previous []byte) *snapshot.Snapshot {
	if previous == nil {
		previous = make([]byte, 32)
	}
	s := &snapshot.Snapshot{
		Header: &annulusv1.SnapshotHeader{
			Format: 1, ClusterId: testCluster, Ring: "users", Generation: 1, Epoch: epoch, PreviousChecksum: previous,
			Hash: "xxh3-64", Rf: 1, W: 1, R: 1, Layout: annulusv1.LayoutKind_LAYOUT_KIND_SLOTS, SlotBits: 1, MemberCount: 2,
		},
		Slots: snapshot.Lists{RF: 1, Handles: []uint16{0, 1}},
	}
	for handle, node := range []string{"a", "b"} {
		s.Members = append(s.Members, &annulusv1.MemberSection{
			NodeId: node, Handle: uint32(handle), Zone: "z", Endpoint: "127.0.0.1:1",
			State: annulusv1.MemberState_MEMBER_STATE_ACTIVE, Availability: annulusv1.Availability_AVAILABILITY_UP,
		})
	}
	return s
}

func testHistory(epochs int) (history []*annulusv1.SnapshotBytes) {
	var previous []byte
	for i := range epochs {
		history = append(history, must(testSnapshot(uint64(i+1), previous).Encode()))
		previous = history[i].Checksum
	}
	return history
}

func full(message *annulusv1.SnapshotBytes) *annulusv1.WatchEvent {
	return &annulusv1.WatchEvent{Event: &annulusv1.WatchEvent_Full{Full: message}}
}

func delta(base, next *annulusv1.SnapshotBytes) *annulusv1.WatchEvent {
	change := &annulusv1.Delta{Base: open(base, "users").snapshot.Ref(), Checksum: next.Checksum, Format: 1, Header: next.Sections[0]}
	return &annulusv1.WatchEvent{Event: &annulusv1.WatchEvent_Delta{Delta: change}}
}

func progress(epoch uint64, lag time.Duration) *annulusv1.WatchEvent {
	event := &annulusv1.Progress{Generation: 1, Epoch: epoch, BehindMs: uint64(lag.Milliseconds())}
	return &annulusv1.WatchEvent{Event: &annulusv1.WatchEvent_Progress{Progress: event}}
}

func bye(reason annulusv1.Bye_Reason, hints ...string) *annulusv1.WatchEvent {
	return &annulusv1.WatchEvent{Event: &annulusv1.WatchEvent_Bye{Bye: &annulusv1.Bye{Reason: reason, TryEndpoints: hints}}}
}

func servers(list *annulusv1.ServerList) *annulusv1.WatchEvent {
	return &annulusv1.WatchEvent{Event: &annulusv1.WatchEvent_Servers{Servers: list}}
}

// A fakeServer hands each Watch call to the test.
type fakeServer struct {
	annulusv1.UnimplementedWatchServer
	server   *grpc.Server
	endpoint string
	streams  chan fakeStream
	applied  atomic.Uint64
	fork     atomic.Bool
}

type fakeStream struct {
	grpc.ServerStreamingServer[annulusv1.WatchEvent]
	request *annulusv1.WatchRequest
}

func (s fakeStream) send(events ...*annulusv1.WatchEvent) {
	for _, event := range events {
		s.Send(event)
	}
}

func newFakeServer(t *testing.T, options ...grpc.ServerOption) *fakeServer {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	s := &fakeServer{server: grpc.NewServer(options...), endpoint: listener.Addr().String(), streams: make(chan fakeStream)}
	annulusv1.RegisterWatchServer(s.server, s)
	go s.server.Serve(listener)
	t.Cleanup(s.server.Stop)
	return s
}

func (s *fakeServer) Watch(request *annulusv1.WatchRequest, stream grpc.ServerStreamingServer[annulusv1.WatchEvent]) error {
	select {
	case s.streams <- fakeStream{stream, request}:
	case <-stream.Context().Done():
	}
	<-stream.Context().Done()
	return nil
}

func (s *fakeServer) ReportApplied(_ context.Context, request *annulusv1.ReportAppliedRequest) (*annulusv1.ReportAppliedResponse, error) {
	s.applied.Store(request.Applied.Epoch)
	return &annulusv1.ReportAppliedResponse{Fork: s.fork.Load()}, nil
}

func (s *fakeServer) accept(t *testing.T) fakeStream {
	t.Helper()
	select {
	case stream := <-s.streams:
		return stream
	case <-time.After(testTimeout):
		t.Fatal("the client opened no stream")
		return fakeStream{}
	}
}

func start(t *testing.T, config Config, server *fakeServer) *Client {
	config.Ring, config.Endpoints, config.MinBackoff = "users", []string{server.endpoint}, 2*time.Millisecond
	config.Logger = cmp.Or(config.Logger, slog.New(slog.DiscardHandler))
	c := must(New(config))
	t.Cleanup(func() { c.Close() })
	return c
}

func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	for deadline := time.Now().Add(testTimeout); !holds(); time.Sleep(2 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting for", what)
		}
	}
}

func failsWith(t *testing.T, c *Client, text string) {
	t.Helper()
	eventually(t, text, func() bool { return strings.Contains(fmt.Sprint(c.Status().LastError), text) })
}

func TestABadDeltaIsFollowedByARequestForTheFullSnapshot(t *testing.T) {
	server, history := newFakeServer(t), testHistory(4)
	c := start(t, Config{}, server)
	server.accept(t).send(full(history[0]), delta(history[0], history[1]), delta(history[2], history[3]))
	second := server.accept(t)
	equal(t, "have", second.request.Have, nil)
	equal(t, "epoch", c.Status().Version.Epoch, 2)
	second.send(full(history[1]), full(history[3]))
	eventually(t, "a report", func() bool { return server.applied.Load() == 4 })
	equal(t, "rejected", c.Status().Rejected, map[RejectReason]int{"base": 1, "not_newer": 1})
	second.send(bye(annulusv1.Bye_REASON_SHUTDOWN))
	equal(t, "have", server.accept(t).request.Have.GetEpoch(), 4)
}

func TestAForkIsReportedWhicheverSideFindsIt(t *testing.T) {
	for _, atServer := range []bool{false, true} {
		server := newFakeServer(t)
		server.fork.Store(atServer)
		c := start(t, Config{}, server)
		stream, other := server.accept(t), testSnapshot(1, nil)
		stream.send(full(testHistory(1)[0]))
		if other.Header.Seed = 7; !atServer {
			stream.send(full(must(other.Encode())))
		}
		eventually(t, "the fork", func() bool { return c.Status().Fork })
	}
}

func TestTheClientUsesLearnedServersAndLeavesAnotherCluster(t *testing.T) {
	first, learned := newFakeServer(t), newFakeServer(t)
	c := start(t, Config{}, first)
	list := &annulusv1.ServerList{ClusterId: testCluster, Generation: 1, LogIndex: 5, Endpoints: []string{learned.endpoint, "no port"}}
	first.accept(t).send(servers(list), full(testHistory(1)[0]))
	eventually(t, "epoch 1", func() bool { return c.Status().Accepted == 1 })
	first.server.Stop()
	stream := learned.accept(t)
	equal(t, "cluster", stream.request.ClusterId, testCluster)
	stream.send(servers(&annulusv1.ServerList{ClusterId: make([]byte, 16), Generation: 1}))
	learned.accept(t).send(servers(&annulusv1.ServerList{ClusterId: testCluster, Generation: 0}))
	learned.accept(t)
	equal(t, "rejected", c.Status().Rejected, map[RejectReason]int{"cluster": 1})
}

func TestTheClientFollowsHintsAndStaysWhenNoServerHasALeader(t *testing.T) {
	first, hinted := newFakeServer(t), newFakeServer(t)
	start(t, Config{}, first)
	first.accept(t).send(bye(annulusv1.Bye_REASON_BEHIND, hinted.endpoint))
	stream := hinted.accept(t)
	equal(t, "patient", stream.request.Patient, false)
	stream.send(bye(annulusv1.Bye_REASON_BEHIND, first.endpoint))
	equal(t, "patient", first.accept(t).request.Patient, true)
}

func TestTheClientReconnectsAfterSilenceAndForARefresh(t *testing.T) {
	for _, silence := range []time.Duration{20 * time.Millisecond, time.Hour} {
		server, history := newFakeServer(t), testHistory(2)
		c := start(t, Config{SilenceTimeout: silence}, server)
		server.accept(t).send(full(history[0]))
		equal(t, "wait", c.WaitFor(t.Context(), 1), nil)
		refreshed := make(chan error)
		go func() { refreshed <- c.Refresh(t.Context(), Version{1, 1}) }()
		eventually(t, "epoch 2", func() bool {
			select {
			case stream := <-server.streams:
				stream.send(full(history[1]))
			default:
			}
			return c.Status().Version.Epoch == 2
		})
		equal(t, "refresh", <-refreshed, nil)
	}
}

func TestARefreshShortensTheBackoff(t *testing.T) {
	server, history := newFakeServer(t), testHistory(2)
	c := start(t, Config{MinBackoff: 24 * time.Hour, MaxBackoff: 24 * time.Hour}, server)
	stream := server.accept(t)
	stream.send(full(history[0]))
	stream.send(&annulusv1.WatchEvent{Event: &annulusv1.WatchEvent_Bye{Bye: &annulusv1.Bye{}}})
	equal(t, "wait", c.WaitFor(t.Context(), 1), nil)
	c.requestRefresh(Version{1, 1})
	server.accept(t).send(full(history[1]))
	equal(t, "wait", c.WaitFor(t.Context(), 2), nil)
}

type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

func TestWithoutAServerLookupsFailAndTheLogSaysWhy(t *testing.T) {
	lines := make(logLines, 10)
	c := offline(t, Config{Logger: slog.New(slog.NewTextHandler(lines, nil))})
	equal(t, "warning", strings.Contains(<-lines, c.config.Endpoints[0]), true)
	_, err := c.Lookup(nil)
	equal(t, "no snapshot", errors.Is(err, ErrNoSnapshot), true)
	c.Close()
	equal(t, "closed", errors.Is(c.WaitFor(t.Context(), 1), ErrClosed), true)
	for range c.Changes(t.Context()) {
		t.Error("a closed client yielded a change")
	}
}

func TestBadConfigurationsFailAtOnce(t *testing.T) {
	endpoints := []string{testnet.DeadEndpoint(t)}
	for _, config := range []Config{
		{Ring: "users"},
		{Ring: "../users", Endpoints: endpoints},
		{Ring: "users", Endpoints: []string{"127.0.0.1"}},
		{Ring: "users", Endpoints: endpoints, ClusterID: "abcd"},
		{Ring: "users", Endpoints: endpoints, Name: "a\n"},
		{Ring: "users", Endpoints: endpoints, MaxAge: -1},
		{Ring: "users", Endpoints: endpoints, MinBackoff: 2, MaxBackoff: 1},
		{Ring: "users", File: "go.mod"},
	} {
		if _, err := New(config); err == nil {
			t.Errorf("%+v was accepted", config)
		}
	}
}

func TestEverySlotMovesAcrossSkippedEpochsANewGenerationOrAnotherHash(t *testing.T) {
	table := func(epoch, generation, seed uint64) *Table {
		s := testSnapshot(epoch, nil)
		s.Header.Generation, s.Header.Seed = generation, seed
		return open(must(s.Encode()), "users")
	}
	before := table(1, 1, 0)
	equal(t, "next epoch", len(diff(before, table(2, 1, 0)).Moved), 0)
	equal(t, "skipped epoch", len(diff(before, table(3, 1, 0)).Moved), 2)
	equal(t, "new generation", len(diff(before, table(2, 2, 0)).Moved), 2)
	equal(t, "another seed", len(diff(before, table(2, 1, 7)).Moved), 2)
}
