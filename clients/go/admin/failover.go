package admin

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/dial"
)

const (
	// maxConnectionAge makes the client resolve names again, in case an address has a new user.
	maxConnectionAge = 5 * time.Second
	attemptTimeout   = 5 * time.Second
	identifyTimeout  = time.Second
	// roundsWhenDown is how often a read tries servers that are all unreachable.
	roundsWhenDown = 3
)

// A method is an RPC of the generated client, as a method expression.
type method[Q, R any] func(annulusv1.AdminClient, context.Context, Q, ...grpc.CallOption) (R, error)

// A call runs an RPC on one server.
type call func(context.Context, annulusv1.AdminClient, ...grpc.CallOption) error

func bind[Q, R any](rpc method[Q, R], request Q, response *R) call {
	return func(ctx context.Context, server annulusv1.AdminClient, options ...grpc.CallOption) (err error) {
		*response, err = rpc(server, ctx, request, options...)
		return err
	}
}

func read[Q, R any](ctx context.Context, c *Client, rpc method[Q, R], request Q) (response R, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	err = c.failover(ctx, nil, bind(rpc, request, &response))
	return response, err
}

type mutation interface {
	proto.Message
	GetRequestId() []byte
}

func mutate[Q mutation, R any](ctx context.Context, c *Client, rpc method[Q, R], request Q) (response R, err error) {
	if !request.ProtoReflect().IsValid() {
		return response, errors.New("the request is nil")
	}
	if len(request.GetRequestId()) == 0 {
		id := make([]byte, 16)
		rand.Read(id)
		request = proto.CloneOf(request)
		message := request.ProtoReflect()
		message.Set(message.Descriptor().Fields().ByName("request_id"), protoreflect.ValueOfBytes(id))
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	if err = c.identify(ctx); err == nil {
		err = c.failover(ctx, request.GetRequestId(), bind(rpc, request, &response))
	}
	return response, err
}

// failover tries one server after another until ctx ends. requestID is nil for a read.
func (c *Client) failover(ctx context.Context, requestID []byte, rpc call) error {
	backoff := dial.Backoff{Base: 100 * time.Millisecond, Max: time.Second}
	log := failures{requestID: requestID, last: map[string]*Error{}}
	for round := 1; ctx.Err() == nil; round++ {
		order := c.order()
		for i, endpoint := range order {
			// A hung server must leave time for the next one.
			limit := attemptTimeout
			if deadline, _ := ctx.Deadline(); i < len(order)-1 {
				limit = min(limit, time.Until(deadline)/2)
			}
			err := c.attempt(ctx, endpoint, limit, rpc)
			failure, failed := errors.AsType[*Error](err)
			answered := !failed || failure.kind == ErrRefused && !failure.foreign()
			c.prefer(endpoint, answered)
			if !failed {
				return err
			}
			c.logger.Debug("an admin call failed", "endpoint", endpoint, "error", failure)
			if answered && !(log.uncertain && failure.denied()) {
				failure.RequestID = requestID
				return failure
			}
			log.add(endpoint, failure, ctx.Err() != nil)
			if answered || ctx.Err() != nil {
				return log.summary(ctx.Err())
			}
		}
		if log.hopeless(round) {
			break
		}
		dial.Sleep(ctx, backoff.Next())
	}
	return log.summary(ctx.Err())
}

func (c *Client) attempt(ctx context.Context, endpoint string, limit time.Duration, rpc call) error {
	c.pool.Drop(endpoint, maxConnectionAge)
	conn, release, err := c.pool.Acquire(endpoint)
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if id := c.cluster(); id != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "annulus-cluster-id", id)
	}
	var reached peer.Peer
	if err := rpc(ctx, annulusv1.NewAdminClient(conn), grpc.Peer(&reached)); err != nil {
		failure := newError(err, reached.Addr != nil)
		if failure.kind != ErrRefused || failure.foreign() {
			c.pool.Drop(endpoint, 0)
		}
		return failure
	}
	return nil
}

// identify binds the client to the cluster of its endpoints, so that a mutation cannot reach the wrong
// one. Servers that do not answer are ignored.
func (c *Client) identify(ctx context.Context) error {
	if c.cluster() != "" {
		return nil
	}
	limit := identifyTimeout
	if deadline, limited := ctx.Deadline(); limited {
		limit = min(limit, time.Until(deadline)/4)
	}
	endpoints := c.order()
	statuses := make([]*annulusv1.ClusterStatus, len(endpoints))
	request := &annulusv1.ClusterStatusRequest{
		Mode:  annulusv1.ReadMode_READ_MODE_LOCAL,
		Rings: annulusv1.RingDetail_RING_DETAIL_OMITTED,
	}
	var group sync.WaitGroup
	for i, endpoint := range endpoints {
		group.Go(func() {
			_ = c.attempt(ctx, endpoint, limit, bind(annulusv1.AdminClient.GetClusterStatus, request, &statuses[i]))
		})
	}
	group.Wait()

	var id []byte
	var source string
	for i, status := range statuses {
		found := status.GetClusterId()
		if len(found) != 16 || slices.Max(found) == 0 {
			continue
		}
		if id != nil && !slices.Equal(id, found) {
			message := fmt.Sprintf("%s belongs to cluster %x, but %s to %x; correct the endpoints or set Config.ClusterID",
				source, id, endpoints[i], found)
			return &Error{kind: ErrRefused, Reason: WrongCluster, Code: codes.FailedPrecondition, Message: message}
		}
		id, source = found, endpoints[i]
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.clusterID) == 0 {
		c.clusterID, c.preferred = id, source
	}
	return nil
}

func (c *Client) cluster() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return hex.EncodeToString(c.clusterID)
}

func (c *Client) order() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	order := c.servers.Order()
	if i := slices.Index(order, c.preferred); i > 0 {
		order[0], order[i] = order[i], order[0]
	}
	return order
}

func (c *Client) prefer(endpoint string, answered bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if answered {
		c.preferred = endpoint
	} else if c.preferred == endpoint {
		c.preferred = ""
	}
}

// failures collects the failed attempts of one call.
type failures struct {
	requestID []byte
	last      map[string]*Error
	// named is the most recent failure that had a reason.
	named *Error
	// uncertain means that an attempt may have applied the mutation.
	uncertain bool
}

func (f *failures) add(endpoint string, failure *Error, interrupted bool) {
	f.uncertain = f.uncertain || f.requestID != nil && failure.kind == ErrOutcomeUnknown
	// A server's earlier error says more than the end of the context.
	if !interrupted || f.last[endpoint] == nil {
		f.last[endpoint] = failure
	}
	if failure.Reason != "" {
		f.named = failure
	}
}

func (f *failures) all(holds func(*Error) bool) bool {
	for _, failure := range f.last {
		if !holds(failure) {
			return false
		}
	}
	return len(f.last) > 0
}

func unimplemented(e *Error) bool { return e.Code == codes.Unimplemented }

// hopeless reports whether waiting is unlikely to help.
func (f *failures) hopeless(round int) bool {
	unreachable := func(e *Error) bool { return e.kind == ErrUnavailable && e.Reason == "" }
	return !f.uncertain && (f.all((*Error).foreign) || f.all(unimplemented) ||
		f.requestID == nil && round >= roundsWhenDown && f.named == nil && f.all(unreachable))
}

func (f *failures) summary(contextErr error) *Error {
	e := &Error{kind: ErrUnavailable, Code: codes.Unavailable, RequestID: f.requestID, contextErr: contextErr}
	var parts []string
	for _, endpoint := range slices.Sorted(maps.Keys(f.last)) {
		parts = append(parts, endpoint+": "+f.last[endpoint].Message)
	}
	if contextErr != nil {
		parts = append(parts, contextErr.Error())
	}
	e.Message = strings.Join(parts, "; ")
	if f.named != nil {
		e.Reason, e.Metadata = f.named.Reason, f.named.Metadata
	}
	switch {
	case f.uncertain:
		e.kind, e.Code = ErrOutcomeUnknown, codes.Unknown
	case contextErr == nil && f.all((*Error).foreign):
		e.kind, e.Code = ErrRefused, codes.FailedPrecondition
	case f.all(unimplemented):
		e.Code = codes.Unimplemented
	}
	return e
}
