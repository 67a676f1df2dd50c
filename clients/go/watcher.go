package annulus

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
	"annulus.invalid/client/internal/snapshot"
)

const (
	outageWarningInterval = 30 * time.Second
	// maxLeaderless is the number of servers that may lack a leader while the others have one: two of
	// five. After more in a row, an election is running and changing servers does not help.
	maxLeaderless = 2
	// refreshBackoff is the longest backoff while a refresh is pending.
	refreshBackoff = 500 * time.Millisecond
)

// A watcher opens one stream after another, and chooses their servers.
type watcher struct {
	client  *Client
	dialer  dial.Dialer
	servers dial.Servers

	// wantFull is set after a delta failed.
	wantFull bool
	// patient asks a server to keep the stream although it has no leader.
	patient     bool
	nextRefresh time.Time
	// failures holds each endpoint's last error since a server last answered.
	failures    map[string]error
	nextWarning time.Time
	cacheFailed bool
	// unsaved has the revocations that are not yet in the cache directory.
	unsaved           *annulusv1.ServerList
	revocationsFailed bool
}

func newWatcher(c *Client) *watcher {
	return &watcher{
		client:   c,
		servers:  dial.Servers{Configured: c.config.Endpoints},
		failures: map[string]error{},
		dialer: dial.Dialer{
			TLS:            c.config.TLS,
			Roles:          []string{"server", "relay"},
			ConnectTimeout: c.config.ConnectTimeout,
			Logger:         c.config.Logger,
			Options: []grpc.DialOption{
				grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(snapshot.MaxMessageBytes)),
				grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
			},
		},
	}
}

func (w *watcher) run() {
	ctx, config := w.client.lifetime, &w.client.config
	backoff := dial.Backoff{Base: config.MinBackoff, Max: config.MaxBackoff}
	var queue, hints []string
	leaderless := 0
	for ctx.Err() == nil {
		if len(queue) == 0 {
			queue = w.servers.Order()
		}
		s := &stream{watcher: w}
		hinted := len(hints) > 0
		if hinted {
			s.endpoint, hints = hints[0], hints[1:]
		} else {
			s.endpoint, queue = queue[0], queue[1:]
		}
		started := time.Now()
		err := s.follow(ctx)
		if ctx.Err() != nil {
			return
		}

		switching := errors.Is(err, errSwitchServer)
		if switching || s.accepted || s.serversChanged {
			queue = slices.DeleteFunc(w.servers.Order(), func(other string) bool { return other == s.endpoint })
		}
		if switching || s.accepted {
			backoff.Reset()
		}
		if switching {
			continue
		}
		w.fail(s.endpoint, err)
		// The hints of a hinted server are ignored, because two servers could name each other forever.
		if !hinted {
			hints = dial.Usable(s.bye.GetTryEndpoints())
		}

		behind := s.bye.GetReason() == annulusv1.Bye_REASON_BEHIND
		// A server that kept the stream for long without being asked to had a leader.
		if time.Since(started) >= config.MaxBackoff && !(w.patient && behind) {
			leaderless, w.patient = 0, false
		}
		if behind {
			leaderless++
			known := max(len(config.Endpoints), len(s.bye.TryEndpoints)+1)
			w.patient = leaderless >= min(known, maxLeaderless+1)
		}
		retryAfter := min(time.Duration(s.bye.GetRetryAfterMs())*time.Millisecond, config.MaxBackoff)
		dial.Sleep(ctx, retryAfter)
		w.backOff(backoff.Next() - retryAfter)
	}
}

// backOff sleeps for pause, or for less if a refresh is pending, because requests may be failing.
func (w *watcher) backOff(pause time.Duration) {
	c := w.client
	for ; pause > 0 && c.lifetime.Err() == nil; pause -= refreshBackoff {
		dial.Sleep(c.lifetime, min(pause, refreshBackoff))
		if outdated := c.outdated.Load(); outdated != nil && !c.table.Load().newerThan(*outdated) {
			return
		}
	}
}

// fail records why a stream ended, and warns if every known server has failed.
func (w *watcher) fail(endpoint string, err error) {
	err = fmt.Errorf("%s: %w", endpoint, err)
	w.client.record(err)
	w.failures[endpoint] = err
	var all []error
	for _, known := range w.servers.Order() {
		if w.failures[known] == nil {
			return
		}
		all = append(all, w.failures[known])
	}
	if now := time.Now(); now.After(w.nextWarning) {
		w.nextWarning = now.Add(outageWarningInterval)
		w.client.config.Logger.Warn("cannot watch the ring on any server", "error", errors.Join(all...))
	}
}

// save updates the cache directory. A failure does not stop the watch.
func (w *watcher) save() {
	c := w.client
	if c.config.CacheDir == "" {
		return
	}
	err := c.saveCache()
	if err != nil {
		c.record(fmt.Errorf("cannot save the snapshot: %w", err))
		if !w.cacheFailed {
			c.config.Logger.Warn("cannot save the snapshot", "error", err)
		}
	}
	w.cacheFailed = err != nil
}
