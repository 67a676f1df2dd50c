package annulus

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
	"annulus.invalid/client/internal/snapshot"
)

const (
	// refreshDelay is how long a refresh waits for the open stream before it changes servers.
	refreshDelay    = 250 * time.Millisecond
	refreshInterval = time.Second
	// maxLagMillis keeps a server's reported lag within a Duration.
	maxLagMillis = 1 << 42
)

var errSwitchServer = errors.New("changing servers for a newer snapshot")

var byeReasons = map[annulusv1.Bye_Reason]string{
	annulusv1.Bye_REASON_SHUTDOWN:     "it is shutting down",
	annulusv1.Bye_REASON_BEHIND:       "it has no leader",
	annulusv1.Bye_REASON_UNKNOWN_RING: "it does not know the ring",
	annulusv1.Bye_REASON_AHEAD:        "it has not reached the client's epoch",
}

// A stream is one Watch call, on a connection of its own.
type stream struct {
	*watcher
	endpoint string
	// reports wakes the goroutine that reports the applied epoch.
	reports chan struct{}
	// lag is the server's time without a leader, once it has reported that.
	lag *time.Duration
	// synced means that the server has delivered its newest epoch.
	synced bool

	accepted, serversChanged bool
	bye                      *annulusv1.Bye
}

// follow handles events until the stream ends, and returns why it did.
func (s *stream) follow(ctx context.Context) error {
	c := s.client
	conn, err := s.dialer.Dial(s.endpoint)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer c.setEndpoint("")
	var tasks sync.WaitGroup
	defer tasks.Wait()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	c.age.keepAssumption()
	request := &annulusv1.WatchRequest{
		Ring:        c.config.Ring,
		Watcher:     c.config.Name,
		Patient:     s.patient,
		ListServers: true,
		ClusterId:   c.clusterID,
	}
	if !s.wantFull {
		request.Have = c.held().Ref()
	}
	rpc, events := annulusv1.NewWatchClient(conn), make(chan *annulusv1.WatchEvent)
	s.reports = make(chan struct{}, 1)
	tasks.Go(func() { cancel(receive(ctx, rpc, request, events)) })
	tasks.Go(func() { s.sendReports(ctx, rpc) })

	limit := s.dialer.SetupTimeout()
	silence := time.NewTimer(limit)
	var refreshDue <-chan time.Time
	var outdated Version
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-silence.C:
			return fmt.Errorf("no message for %v", limit)
		case event := <-events:
			if err := s.handle(event); err != nil {
				return err
			}
			limit = c.config.SilenceTimeout
			silence.Reset(limit)
		case version := <-c.refreshes:
			if now := time.Now(); now.After(s.nextRefresh) && !c.table.Load().newerThan(version) {
				outdated, refreshDue, s.nextRefresh = version, time.After(refreshDelay), now.Add(refreshInterval)
			}
		case <-refreshDue:
			if s.synced && !c.table.Load().newerThan(outdated) {
				return errSwitchServer
			}
		}
	}
}

// receive passes on a stream's events, starting with nil once the server has accepted the call.
func receive(ctx context.Context, rpc annulusv1.WatchClient, request *annulusv1.WatchRequest, events chan<- *annulusv1.WatchEvent) error {
	call, err := rpc.Watch(ctx, request)
	if err != nil {
		return err
	}
	var event *annulusv1.WatchEvent
	if header, _ := call.Header(); header == nil {
		event, err = call.Recv()
	}
	for ; err == nil; event, err = call.Recv() {
		select {
		case events <- event:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err == io.EOF {
		return errors.New("the server ended the stream")
	}
	return err
}

// handle processes one event. An error ends the stream.
func (s *stream) handle(event *annulusv1.WatchEvent) (err error) {
	if event == nil {
		s.client.setEndpoint(s.endpoint)
		s.report()
		return nil
	}
	defer s.saveRevocations()
	switch event := event.Event.(type) {
	case *annulusv1.WatchEvent_Servers:
		return s.learn(event.Servers)
	case *annulusv1.WatchEvent_Bye:
		s.bye = event.Bye
		return fmt.Errorf("the server closed the watch: %s", cmp.Or(byeReasons[s.bye.GetReason()], "no known reason"))
	case *annulusv1.WatchEvent_Progress:
		s.progress(event.Progress)
	case *annulusv1.WatchEvent_Full:
		err = s.accept(event.Full)
	case *annulusv1.WatchEvent_Delta:
		s.wantFull = true
		var message *annulusv1.SnapshotBytes
		if message, err = snapshot.Apply(s.client.held(), event.Delta); err == nil {
			err = s.accept(message)
		}
	}
	if err == nil {
		clear(s.failures)
	}
	return err
}

func (s *stream) accept(message *annulusv1.SnapshotBytes) error {
	var confirmed time.Time
	if s.lag != nil {
		confirmed = time.Now().Add(-*s.lag)
	}
	switch err := s.client.apply(message, s.endpoint, confirmed); {
	case errors.Is(err, snapshot.NotNewer):
		// Asked for a full snapshot, a server that has nothing newer sends the held one.
		s.client.record(fmt.Errorf("%s: %w", s.endpoint, err))
	case err != nil:
		return err
	default:
		s.accepted, s.synced = true, true
		s.report()
		s.save()
	}
	s.wantFull = false
	return nil
}

func (s *stream) progress(progress *annulusv1.Progress) {
	c := s.client
	s.lag = new(time.Duration(min(progress.GetBehindMs(), maxLagMillis)) * time.Millisecond)
	table := c.table.Load()
	if table == nil {
		return
	}
	order := table.Version().Compare(Version{Generation: progress.GetGeneration(), Epoch: progress.GetEpoch()})
	s.synced = s.synced || order >= 0
	if order == 0 || c.age.isAssumed() {
		c.age.confirm(time.Now().Add(-*s.lag))
	}
	// On a quiet ring, no later epoch would replace a lost report.
	s.report()
}

// learn adopts the servers and revocations, unless the sender is of another cluster or an older history.
func (s *stream) learn(list *annulusv1.ServerList) error {
	c := s.client
	if len(c.clusterID) > 0 && !bytes.Equal(list.GetClusterId(), c.clusterID) {
		return snapshot.Cluster.Errorf("the server belongs to cluster %.16x, expected %x; check the endpoints", list.GetClusterId(), c.clusterID)
	}
	if held := c.held().Ref().GetGeneration(); list.GetGeneration() < held {
		return fmt.Errorf("the server has generation %d of the ring, expected at least %d", list.GetGeneration(), held)
	}
	// Another client may have saved a newer list. The sender's replaces a damaged one.
	_ = c.loadRevocations(list.GetClusterId())
	c.config.TLS.LearnRevocations(list.GetRevocations())
	if c.savesRevocations() && list.GetRevocations() != nil && !dial.IsOlder(list.GetRevocations(), s.unsaved.GetRevocations()) {
		s.unsaved = list
	}
	if s.servers.Learn(list.GetGeneration(), list.GetLogIndex(), list.GetEndpoints()) {
		s.serversChanged = true
	}
	return nil
}

func (s *stream) report() {
	select {
	case s.reports <- struct{}{}:
	default:
	}
}

// sendReports tells the server each applied epoch, for `annulus watchers` and so that it can detect a fork.
func (s *stream) sendReports(ctx context.Context, rpc annulusv1.WatchClient) {
	c := s.client
	var reported *snapshot.Snapshot
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.reports:
		}
		held := c.held()
		if held == reported {
			continue
		}
		call, cancel := context.WithTimeout(ctx, c.config.ConnectTimeout)
		response, err := rpc.ReportApplied(call, &annulusv1.ReportAppliedRequest{
			Ring:    c.config.Ring,
			Watcher: c.config.Name,
			Applied: held.Ref(),
			AgeMs:   new(uint64(c.age.get().Milliseconds())),
		})
		cancel()
		if err == nil {
			reported = held
		}
		if response.GetFork() {
			c.record(snapshot.Fork.Errorf("%s has another checksum for epoch %d", s.endpoint, held.Header.Epoch))
		}
	}
}
