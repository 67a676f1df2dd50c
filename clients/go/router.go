package annulus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"annulus.invalid/client/internal/dial"
)

const (
	avoidFailedFor = 5 * time.Second
	// epochWait is the longest wait for an epoch that a node reported.
	epochWait = time.Second
	// answerTime is what a retry needs to be answered. One that times out would turn a refusal into an unknown
	// outcome.
	answerTime = 100 * time.Millisecond
)

// RouterConfig configures a [Router]. Values of zero or less select the defaults.
type RouterConfig struct {
	// MaxAttempts limits the attempts of one request. Default 8. A [Conn] does not count the earlier
	// attempts that it could not send or that a node refused as unavailable, so that a request outlasts its
	// owner's restart.
	MaxAttempts int
	// Timeout limits a request whose context has no deadline. Default 5 s.
	Timeout time.Duration
}

// A Request says how to route one request. It is also a gRPC call option, which a [Conn] reads.
type Request struct {
	grpc.EmptyCallOption
	Key []byte
	// AnyReplica lets any node of the read set answer. The router prefers the owner, and tries nodes that
	// are down or failed recently last.
	AnyReplica bool
	// Idempotent allows a retry after an attempt that may have been applied.
	Idempotent bool
}

// OwnerOf routes to the key's owner, for writes and linearizable reads.
func OwnerOf[K ~string | ~[]byte](key K) Request { return Request{Key: []byte(key)} }

// AnyReplicaOf routes to any replica of the key, for stale reads. The request is idempotent.
func AnyReplicaOf[K ~string | ~[]byte](key K) Request {
	return Request{Key: []byte(key), AnyReplica: true, Idempotent: true}
}

// A Router sends requests to a key's nodes over any protocol, and retries them. It is safe for
// concurrent use.
type Router struct {
	client *Client
	config RouterConfig
	// failed maps a node ID to the time until which the node is tried last.
	failed sync.Map
}

// NewRouter returns a router that follows the client's newest snapshot.
func NewRouter(client *Client, config RouterConfig) *Router {
	config.MaxAttempts = cmp.Or(max(config.MaxAttempts, 0), 8)
	config.Timeout = cmp.Or(max(config.Timeout, 0), 5*time.Second)
	return &Router{client: client, config: config}
}

// Do calls attempt with one target after another, until it succeeds. The attempt must stop when its
// context ends, and that context ends when it returns. Its error decides what happens next:
//
//   - [EpochMismatchError]: wait up to 1 s for the node's epoch and route again. Without that epoch, try
//     the owner that the node named.
//   - [MovedError]: try the slot's destination at once, unless a newer snapshot has arrived.
//   - [ErrSealed], [ErrUnavailable] or a failure to dial: try the next replica, or back off.
//   - [ErrOutcomeUnknown], a timeout, an EOF or another network error: the same, but only if the request
//     is idempotent.
//   - Any other error: return it.
//
// No retry starts in the last tenth of the time, or the last 100 ms if that is shorter.
//
// When Do gives up, its error wraps ErrOutcomeUnknown if any attempt may have been applied, and otherwise
// ErrUnavailable. It also wraps ctx's error, if any. Before the first attempt, Do waits for a snapshot,
// and can fail as [Client.Lookup] does.
func (r *Router) Do(ctx context.Context, request Request, attempt func(context.Context, Target) error) error {
	if _, limited := ctx.Deadline(); !limited {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.config.Timeout)
		defer cancel()
	}
	if r.client.table.Load() == nil {
		if err := r.client.WaitFor(ctx, 1); err != nil {
			return err
		}
	}
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("%w: %w", ErrUnavailable, err)
	}
	route, err := r.client.Lookup(request.Key)
	if err != nil {
		return err
	}
	state := retry{router: r, request: request, route: route, backoff: dial.Backoff{Base: 10 * time.Millisecond, Max: 500 * time.Millisecond}}
	return state.run(ctx, attempt)
}

// rank orders replicas: nodes that failed recently come last, and nodes that are down before them.
func (r *Router) rank(node *Member) int {
	if until, found := r.failed.Load(node.NodeID); found && time.Now().Before(until.(time.Time)) {
		return 2
	}
	if node.Down {
		return 1
	}
	return 0
}

// retry is the state of one request.
type retry struct {
	router  *Router
	request Request
	route   Route
	backoff dial.Backoff
	// tried holds the nodes tried since the last pause or new snapshot.
	tried []*Member
	// hinted is the owner that the last node named, if it is worth a try.
	hinted *Member
	// afterHint counts the replicas to try if hinted fails, before the request backs off.
	afterHint int
	// awaited is the highest epoch that the request has waited for.
	awaited uint64
	// rejectedAt is when a node first rejected the request.
	rejectedAt time.Time
	// uncertain is the last failure that may have been applied.
	uncertain error
}

func (r *retry) run(ctx context.Context, attempt func(context.Context, Target) error) error {
	reserved, unserved := min(answerTime, timeLeft(ctx)/10), 0
	for attempts := 1; ; attempts++ {
		target, alternatives := r.next()
		err := r.try(ctx, attempt, target, alternatives)
		result := classify(err)
		if result == final {
			r.router.failed.Delete(target.Node.NodeID)
			return err
		}
		if result != rejected && ctx.Err() != context.Canceled {
			r.router.failed.Store(target.Node.NodeID, time.Now().Add(avoidFailedFor))
		}
		failure := fmt.Errorf("attempt %d, to %s for slot %d at epoch %d: %w",
			attempts, target.Node.NodeID, r.route.Slot, r.route.Table.Version().Epoch, err)
		if result == unknown {
			r.uncertain = failure
		}
		if result == rejected && r.suspectsWatch(err, attempts-unserved) {
			r.router.client.requestRefresh(r.route.Table.Version())
		}
		if attempts-unserved >= r.router.config.MaxAttempts || result == unknown && !r.request.Idempotent {
			return r.giveUp(failure, ctx.Err())
		}
		if errors.Is(err, errUnserved) {
			unserved++
		}
		waiting, cancel := context.WithTimeout(ctx, timeLeft(ctx)-reserved)
		r.wait(waiting, target, alternatives, err)
		isLate := waiting.Err() != nil
		cancel()
		if err := cmp.Or(ctx.Err(), r.reroute()); err != nil || isLate {
			return r.giveUp(failure, err)
		}
	}
}

// suspectsWatch reports whether a rejection that names no newer epoch calls for a refresh. The store of an
// external ring does not watch the ring, so it may never name one.
func (r *retry) suspectsWatch(err error, attempts int) bool {
	mismatch, moved := errors.AsType[*EpochMismatchError](err)
	if moved && mismatch.Epoch > r.route.Table.Version().Epoch {
		return false
	}
	if r.rejectedAt.IsZero() {
		r.rejectedAt = time.Now()
	}
	return moved && mismatch.Epoch == 0 || time.Since(r.rejectedAt) >= epochWait || attempts >= r.router.config.MaxAttempts
}

// next chooses a target, and counts the untried replicas that remain after it.
func (r *retry) next() (target Target, alternatives int) {
	if r.hinted != nil {
		return Target{Node: r.hinted, Route: r.route, Hops: 2}, r.afterHint
	}
	target = Target{Node: r.route.Owner, Route: r.route, Hops: 1}
	if !r.request.AnyReplica {
		return target, 0
	}
	untried := r.untried()
	target.Node = slices.MinFunc(untried, func(a, b *Member) int { return r.router.rank(a) - r.router.rank(b) })
	return target, len(untried) - 1
}

func (r *retry) untried() []*Member {
	return slices.DeleteFunc(slices.Clone(r.route.ReadSet()), func(node *Member) bool { return slices.Contains(r.tried, node) })
}

func (r *retry) try(ctx context.Context, attempt func(context.Context, Target) error, target Target, alternatives int) error {
	var cancel context.CancelFunc
	if alternatives > 0 && r.request.Idempotent {
		// A hung node must leave time for the other replicas.
		ctx, cancel = context.WithTimeout(ctx, timeLeft(ctx)/time.Duration(1+alternatives))
	} else {
		ctx, cancel = context.WithCancel(ctx)
	}
	defer cancel()
	return attempt(ctx, target)
}

// wait prepares the next attempt after a failure.
func (r *retry) wait(ctx context.Context, target Target, alternatives int, err error) {
	version := r.route.Table.Version()
	r.tried, r.hinted, r.afterHint = append(r.tried, target.Node), destination(target, err), 0
	if r.hinted != nil {
		if alternatives > 0 {
			r.afterHint = len(slices.DeleteFunc(r.untried(), func(node *Member) bool { return node == r.hinted }))
		}
		// Waiting for the snapshot would delay every request of a client that cannot reach the servers.
		r.router.client.requestRefresh(version)
		return
	}
	if mismatch, ok := errors.AsType[*EpochMismatchError](err); ok && mismatch.Epoch > version.Epoch {
		if mismatch.Epoch > r.awaited {
			r.awaited = mismatch.Epoch
			outdated := Version{Generation: version.Generation, Epoch: mismatch.Epoch - 1}
			r.router.client.requestRefresh(outdated)
			r.pause(ctx, outdated, min(epochWait, timeLeft(ctx)/2))
		}
		if owner := r.route.Table.Member(mismatch.Owner); target.Hops == 1 && !slices.Contains(r.tried, owner) {
			r.hinted = owner
		}
	}
	if r.hinted == nil && alternatives == 0 {
		r.tried = nil
		r.pause(ctx, version, r.backoff.Next())
	}
}

// pause waits for limit, or until a newer snapshot arrives.
func (r *retry) pause(ctx context.Context, newerThan Version, limit time.Duration) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if _, err := r.router.client.await(ctx, func(t *Table) bool { return t.newerThan(newerThan) }); err != nil {
		<-ctx.Done() // A closed client returns at once.
	}
}

// reroute starts over if the client has a newer snapshot.
func (r *retry) reroute() error {
	route, err := r.router.client.Lookup(r.request.Key)
	if err == nil && route.Table != r.route.Table {
		r.route, r.tried, r.hinted = route, nil, nil
	}
	return err
}

// giveUp returns the request's error. cause, which may be nil, is what prevented another attempt.
func (r *retry) giveUp(last, cause error) error {
	kind := ErrUnavailable
	if r.uncertain != nil {
		kind, last = ErrOutcomeUnknown, r.uncertain
	}
	if !errors.Is(last, kind) {
		last = fmt.Errorf("%w: %w", kind, last)
	}
	if cause != nil && !errors.Is(last, cause) {
		last = fmt.Errorf("%w; %w", last, cause)
	}
	return last
}

func timeLeft(ctx context.Context) time.Duration {
	deadline, _ := ctx.Deadline()
	return time.Until(deadline)
}
