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
