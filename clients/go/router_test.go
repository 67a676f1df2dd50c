package annulus_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulustest"
)

// threeNodes returns a ring at epoch 2, in which key "k" is on a, b and c.
func threeNodes() (*annulustest.Ring, *annulus.Router) {
	ring := annulustest.NewRing(annulustest.Config{RF: 3, SlotBits: 2}, annulustest.Members("a", "b", "c")...)
	ring.Assign("k", "a", "b", "c")
	return ring, annulus.NewRouter(ring.Client(), annulus.RouterConfig{MaxAttempts: 4})
}

func TestAnAttemptsErrorDecidesTheRetry(t *testing.T) {
	owner, replica := annulus.OwnerOf("k"), annulus.AnyReplicaOf("k")
	refused, own := &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}, fmt.Errorf("write: %w", syscall.ENOSPC)
	sealed, hint := annulus.ErrSealed, &annulus.EpochMismatchError{Epoch: 9, Owner: "c"}
	for name, test := range map[string]struct {
		request  annulus.Request
		errors   []error
		targets  string
		expected error
	}{
		"an application error ends the request":        {replica, []error{own}, "a1", own},
		"a write waits out a handover":                 {owner, []error{sealed, refused, nil}, "a1 a1 a1", nil},
		"a write is not repeated after a lost reply":   {owner, []error{io.EOF}, "a1", annulus.ErrOutcomeUnknown},
		"a read tries each replica":                    {replica, []error{io.EOF, refused, nil}, "a1 b1 c1", nil},
		"attempts are limited":                         {owner, []error{sealed, sealed, sealed, sealed}, "a1 a1 a1 a1", annulus.ErrUnavailable},
		"an unknown outcome outlasts later rejections": {replica, []error{io.EOF, sealed, sealed, annulus.ErrUnavailable}, "a1 b1 c1 b1", annulus.ErrOutcomeUnknown},
		"a hint is followed once":                      {owner, []error{hint, hint, nil}, "a1 c2 a1", nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			_, router := threeNodes()
			var targets []string
			err := router.Do(t.Context(), test.request, func(_ context.Context, target annulus.Target) error {
				targets = append(targets, fmt.Sprint(target.Node.NodeID, target.Hops))
				return test.errors[len(targets)-1]
			})
			both := errors.Is(err, annulus.ErrUnavailable) && errors.Is(err, annulus.ErrOutcomeUnknown)
			if !errors.Is(err, test.expected) || both || strings.Join(targets, " ") != test.targets {
				t.Errorf("%s: found %v after %v, expected %v after %s", name, err, targets, test.expected, test.targets)
			}
		})
	}
}

func TestAfterAMismatchTheRouterWaitsForTheEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ring, router := threeNodes()
		time.AfterFunc(900*time.Millisecond, func() { ring.Assign("k", "b") })
		var nodes []string
		err := router.Do(t.Context(), annulus.OwnerOf("k"), func(_ context.Context, target annulus.Target) error {
			if nodes = append(nodes, target.Node.NodeID); target.Route.Table.Version().Epoch < 3 {
				return &annulus.EpochMismatchError{Epoch: 3, Owner: "c"}
			}
			return nil
		})
		if err != nil || !slices.Equal(nodes, []string{"a", "b"}) {
			t.Errorf("found %v after %v", err, nodes)
		}
	})
}

func TestAHungReplicaLeavesTimeForTheOthersAndIsAvoided(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, router := threeNodes()
		var nodes []string
		attempt := func(ctx context.Context, target annulus.Target) error {
			if nodes = append(nodes, target.Node.NodeID); target.Node.NodeID == "a" {
				<-ctx.Done()
			}
			return ctx.Err()
		}
		for range 2 {
			if err := router.Do(t.Context(), annulus.AnyReplicaOf("k"), attempt); err != nil {
				t.Error(err)
			}
		}
		err := router.Do(t.Context(), annulus.OwnerOf("k"), attempt)
		if !errors.Is(err, context.DeadlineExceeded) || !errors.Is(err, annulus.ErrOutcomeUnknown) || strings.Join(nodes, "") != "abba" {
			t.Errorf("found %v after %v", err, nodes)
		}
	})
}

const newAddress = "new.invalid:9"

func moved(epoch uint64, node, address string) error {
	return fmt.Errorf("store: %w", &annulus.MovedError{Epoch: epoch, Node: node, Address: address})
}

func TestAMovedSlotIsFollowedForOneHop(t *testing.T) {
	owner, replica := annulus.OwnerOf("k"), annulus.AnyReplicaOf("k")
	hint, down := moved(9, "new", newAddress), annulus.ErrUnavailable
	for name, test := range map[string]struct {
		request  annulus.Request
		errors   []error
		targets  string
		expected error
	}{
		"a second hint is not followed":              {owner, []error{hint, moved(10, "next", newAddress), nil}, "a1 new2 a1", nil},
		"a member keeps its own address":             {owner, []error{moved(9, "c", newAddress), nil}, "a1 c2", nil},
		"a member needs no address":                  {owner, []error{moved(9, "c", ""), nil}, "a1 c2", nil},
		"a plain mismatch reaches only members":      {owner, []error{&annulus.EpochMismatchError{Epoch: 9, Owner: "new"}, nil}, "a1 a1", nil},
		"a move that the snapshot has is ignored":    {owner, []error{moved(2, "new", newAddress), nil}, "a1 a1", nil},
		"a hint to the same node is ignored":         {owner, []error{moved(9, "a", newAddress), nil}, "a1 a1", nil},
		"a malformed name is ignored":                {owner, []error{moved(9, "", newAddress), moved(9, "new\n", newAddress), nil}, "a1 a1 a1", nil},
		"a malformed address is ignored":             {owner, []error{moved(9, "new", ""), moved(9, "new", "h:65536"), moved(9, "new", "http://h:9"), nil}, "a1 a1 a1 a1", nil},
		"a write is not repeated after a lost reply": {owner, []error{hint, io.EOF}, "a1 new2", annulus.ErrOutcomeUnknown},
		"a read goes on to the other replicas":       {replica, []error{hint, down, nil}, "a1 new2 b1", nil},
		"a read starts over after the last replica":  {replica, []error{down, moved(9, "c", ""), down, nil}, "a1 b1 c2 b1", nil},
		"forwarded attempts count toward the limit":  {owner, []error{hint, hint, hint, hint}, "a1 new2 a1 new2", annulus.ErrUnavailable},
	} {
		synctest.Test(t, func(t *testing.T) {
			_, router := threeNodes()
			var targets []string
			err := router.Do(t.Context(), test.request, func(_ context.Context, target annulus.Target) error {
				if (target.Node.Endpoint == newAddress) != (target.Node.NodeID == "new") {
					t.Errorf("%s: found %s at %s", name, target.Node.NodeID, target.Node.Endpoint)
				}
				targets = append(targets, fmt.Sprint(target.Node.NodeID, target.Hops))
				return test.errors[len(targets)-1]
			})
			if !errors.Is(err, test.expected) || strings.Join(targets, " ") != test.targets {
				t.Errorf("%s: found %v after %v, expected %v after %s", name, err, targets, test.expected, test.targets)
			}
		})
	}
}

func TestACutOffClientReachesANewNodeByNameWithoutWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, router := threeNodes()
		start := time.Now()
		for _, epoch := range []uint64{9, 0} {
			err := router.Do(t.Context(), annulus.OwnerOf("k"), func(_ context.Context, target annulus.Target) error {
				if target.Node.NodeID == "new" && target.Node.Endpoint == newAddress {
					return nil
				}
				return moved(epoch, "new", newAddress)
			})
			if err != nil || time.Since(start) > 0 {
				t.Errorf("epoch %d: found %v after %v", epoch, err, time.Since(start))
			}
		}
	})
}

func TestANewerSnapshotIsPreferredToAMovedSlotsDestination(t *testing.T) {
	ring, router := threeNodes()
	var nodes []string
	err := router.Do(t.Context(), annulus.OwnerOf("k"), func(_ context.Context, target annulus.Target) error {
		if nodes = append(nodes, target.Node.NodeID); len(nodes) == 1 {
			return moved(ring.Assign("k", "b"), "new", newAddress)
		}
		return nil
	})
	if err != nil || !slices.Equal(nodes, []string{"a", "b"}) {
		t.Errorf("found %v after %v", err, nodes)
	}
}
