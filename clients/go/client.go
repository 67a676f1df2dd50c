package annulus

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zeebo/xxh3"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
	"annulus.invalid/client/internal/snapshot"
	"annulus.invalid/client/internal/testhook"
)

// A Client watches one ring and looks up keys in its newest snapshot. It is safe for concurrent use.
type Client struct {
	table  atomic.Pointer[Table]
	config Config
	age    age
	// clusterID is used only by New and then by the watch.
	clusterID []byte
	// refreshes tells the watch that a node has a snapshot newer than this one.
	refreshes chan Version
	// outdated is the version that was held at the last refresh.
	outdated atomic.Pointer[Version]

	lifetime context.Context
	stop     context.CancelFunc
	tasks    sync.WaitGroup

	mu sync.Mutex
	// updated is closed and replaced with each new table.
	updated chan struct{}
	status  Status

	slotKeys slotKeys
}

// Status describes a [Client] at one moment.
type Status struct {
	// Version is that of the held snapshot, or zero.
	Version Version
	// Source is where the snapshot came from: "none", "disk", "file" or an endpoint.
	Source string
	// Age is the time since a server last confirmed that the snapshot is the newest, including time in a
	// relay or on disk. It is zero without a snapshot.
	Age time.Duration
	// Endpoint is the server or relay of the open stream, or empty.
	Endpoint string
	// LastError is the most recent failure, even if the client has since recovered.
	LastError error
	// Accepted and Rejected count snapshots and deltas.
	Accepted int
	Rejected map[RejectReason]int
	// Fork means that one epoch was seen with two checksums. It stays set, and an operator must investigate.
	Fork bool
}

// New loads the snapshot from Config.File or Config.CacheDir, if any, and starts to watch in the
// background. It does not wait for a server. Call [Client.Close] to stop the watch.
func New(config Config) (*Client, error) {
	c, err := newClient(config)
	if err != nil {
		return nil, err
	}
	if len(c.config.Endpoints) == 0 && config.File == "" {
		return nil, errors.New("neither Config.Endpoints nor Config.File is set")
	}
	if config.File != "" {
		if err := c.load(config.File, "file"); err != nil {
			return nil, err
		}
	}
	if config.CacheDir != "" {
		source := c.status.Source
		exported, clusterID := c.table.Load(), c.clusterID
		c.loadCache()
		if err := c.loadRevocations(c.clusterID); err != nil {
			// Without the list, the cached snapshot could lead to a revoked node.
			c.record(err)
			c.config.Logger.Warn("ignoring the cached snapshot", "error", err)
			c.table.Store(exported)
			c.clusterID, c.status.Source = clusterID, source
		}
	}
	if len(c.config.Endpoints) > 0 {
		c.tasks.Go(newWatcher(c).run)
	}
	return c, nil
}

// Connect is [New], but waits for a snapshot. A cached one is enough. ctx limits only the wait.
func Connect(ctx context.Context, config Config) (*Client, error) {
	c, err := New(config)
	if err != nil {
		return nil, err
	}
	if err := c.WaitFor(ctx, 1); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

func newClient(config Config) (*Client, error) {
	if err := config.normalize(); err != nil {
		return nil, err
	}
	clusterID, err := dial.ParseClusterID(config.ClusterID)
	if err != nil {
		return nil, err
	}
	c := &Client{
		config:    config,
		clusterID: clusterID,
		refreshes: make(chan Version, 1),
		updated:   make(chan struct{}),
		status:    Status{Source: "none", Rejected: map[RejectReason]int{}},
	}
	c.lifetime, c.stop = context.WithCancel(context.Background())
	return c, nil
}

func init() {
	testhook.NewClient = func(ring string) (any, func(*annulusv1.SnapshotBytes) error, error) {
		c, err := newClient(Config{Ring: ring})
		return c, func(message *annulusv1.SnapshotBytes) error { return c.apply(message, "test", time.Now()) }, err
	}
}

// Close stops the watch and ends all waits. Lookups keep using the last snapshot. It returns nil.
func (c *Client) Close() error {
	c.stop()
	c.tasks.Wait()
	return nil
}

// Table returns the newest snapshot, for many lookups in one epoch. It fails with [ErrNoSnapshot] or
// [ErrStale].
func (c *Client) Table() (*Table, error) {
	table := c.table.Load()
	if table == nil {
		return nil, c.withLastError(fmt.Errorf("ring %s: %w", c.config.Ring, ErrNoSnapshot))
	}
	if limit := c.config.MaxAge; limit > 0 {
		if age := c.age.get(); age > limit {
			return nil, c.withLastError(fmt.Errorf("ring %s: %w: epoch %d was confirmed %v ago, and the limit is %v",
				c.config.Ring, ErrStale, table.Version().Epoch, age.Round(time.Millisecond), limit))
		}
	}
	return table, nil
}

// Lookup returns the nodes that serve key. It does no I/O and does not allocate. It fails with
// [ErrNoSnapshot], [ErrStale] or [ErrNoOwner].
func (c *Client) Lookup(key []byte) (Route, error) {
	// The default configuration skips two calls, which cost as much as the hash.
	if table := c.table.Load(); table != nil && c.config.MaxAge == 0 {
		if seed, ok := table.hasher.PlainXXH3(); ok {
			if route := table.route(xxh3.HashSeed(key, seed)); route.Owner != nil {
				return route, nil
			}
		}
	}
	table, err := c.Table()
	if err != nil {
		return Route{}, err
	}
	return table.Lookup(key)
}

// LookupString is [Client.Lookup] for a string key.
func (c *Client) LookupString(key string) (Route, error) { return c.Lookup(readOnlyBytes(key)) }

// Status returns the client's current state.
func (c *Client) Status() Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	status := c.status
	status.Rejected = maps.Clone(status.Rejected)
	if table := c.table.Load(); table != nil {
		status.Version, status.Age = table.Version(), c.age.get()
	}
	return status
}

// WaitFor waits until the client holds this epoch or a later one. It fails with ctx's error or
// [ErrClosed], and also with [ErrNoSnapshot] if the client has none.
func (c *Client) WaitFor(ctx context.Context, epoch uint64) error {
	_, err := c.await(ctx, func(t *Table) bool { return t.Version().Epoch >= epoch })
	return err
}

// Refresh waits for a snapshot newer than the given one, and fails as [Client.WaitFor] does. Call it when
// a node reports a newer epoch. If the open stream delivers none within 250 ms, the client changes
// servers, at most once a second. It does so even if ctx has ended.
func (c *Client) Refresh(ctx context.Context, newerThan Version) error {
	c.requestRefresh(newerThan)
	_, err := c.await(ctx, func(t *Table) bool { return t.newerThan(newerThan) })
	return err
}

func (c *Client) requestRefresh(newerThan Version) {
	if table := c.table.Load(); table != nil && !table.newerThan(newerThan) {
		held := table.Version()
		c.outdated.Store(&held)
		select {
		case c.refreshes <- newerThan:
		default:
		}
	}
}

// await returns the newest table once it satisfies done.
func (c *Client) await(ctx context.Context, done func(*Table) bool) (*Table, error) {
	for {
		c.mu.Lock()
		table, updated := c.table.Load(), c.updated
		c.mu.Unlock()
		if table != nil && done(table) {
			return table, nil
		}
		var err error
		select {
		case <-updated:
			continue
		case <-ctx.Done():
			err = ctx.Err()
		case <-c.lifetime.Done():
			err = ErrClosed
		}
		if table == nil {
			return nil, c.withLastError(fmt.Errorf("ring %s: %w: %w", c.config.Ring, ErrNoSnapshot, err))
		}
		return nil, fmt.Errorf("ring %s is still at epoch %d: %w", c.config.Ring, table.Version().Epoch, err)
	}
}

// held returns the current snapshot, or nil.
func (c *Client) held() *snapshot.Snapshot {
	if table := c.table.Load(); table != nil {
		return table.snapshot
	}
	return nil
}

// apply verifies a snapshot and makes it current, or changes nothing. confirmed is when it was known to
// be the newest, or zero if its server has not said.
func (c *Client) apply(message *annulusv1.SnapshotBytes, source string, confirmed time.Time) error {
	s, err := snapshot.Open(message, snapshot.Expect{Ring: c.config.Ring, ClusterID: c.clusterID, Held: c.held()})
	if err != nil {
		return err
	}
	table := newTable(s, c.table.Load())
	c.clusterID = s.Header.ClusterId
	c.mu.Lock()
	defer c.mu.Unlock()
	if confirmed.IsZero() {
		c.age.assume()
	} else {
		c.age.confirm(confirmed)
	}
	c.table.Store(table)
	c.status.Source = source
	c.status.Accepted++
	close(c.updated)
	c.updated = make(chan struct{})
	return nil
}

// record stores a failure in the status, and logs it if it is a rejection.
func (c *Client) record(err error) {
	reason, rejected := errors.AsType[RejectReason](err)
	c.mu.Lock()
	c.status.LastError = err
	if rejected {
		c.status.Rejected[reason]++
		c.status.Fork = c.status.Fork || reason == snapshot.Fork
	}
	// A lasting cause would otherwise be logged at every reconnect.
	first := c.status.Rejected[reason] == 1
	c.mu.Unlock()
	switch {
	case !first || reason == snapshot.NotNewer:
	case reason == snapshot.Fork:
		c.config.Logger.Error("found two checksums for one epoch", "error", err)
	default:
		c.config.Logger.Warn("rejected a snapshot", "error", err)
	}
}

func (c *Client) withLastError(err error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if last := c.status.LastError; last != nil {
		return fmt.Errorf("%w; last error: %v", err, last)
	}
	return err
}

func (c *Client) setEndpoint(endpoint string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.status.Endpoint = endpoint
}
