package annulustest_test

import (
	"errors"
	"fmt"
	"testing"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulustest"
)

func Example() {
	ring := annulustest.NewRing(annulustest.Config{}, annulustest.Members("old")...)
	show := func() {
		route, _ := ring.Client().LookupString("user:42")
		fmt.Println(route.Table.Version().Epoch, route.Owner.NodeID, route.Owner.State, len(route.WriteSet()))
	}
	show()
	ring.BeginMove(annulustest.Members("new")...)
	show()
	ring.Advance(annulustest.Members("new")...)
	show()
	// Output:
	// 1 old active 1
	// 2 old draining 2
	// 3 new active 1
}

func TestAJoinMovesSlotsOnlyToTheNewMember(t *testing.T) {
	ring := annulustest.NewRing(annulustest.Config{SlotBits: 11}, annulustest.Members("c", "a", "d")...)
	changes := ring.Client().Changes(t.Context())
	ring.Advance(annulustest.Members("a", "b", "c", "d")...)
	for change := range changes {
		if moved := len(change.Moved); moved < 400 || moved > 600 {
			t.Errorf("%d of 2,048 slots moved, expected about a quarter", moved)
		}
		for _, slot := range change.Moved {
			if owner := change.After.ReadSet(slot)[0].NodeID; owner != "b" {
				t.Errorf("slot %d moved to %s", slot, owner)
			}
		}
		break
	}
}

func TestInvalidInputPanicsAndLeavesTheRingUsable(t *testing.T) {
	ring := annulustest.NewRing(annulustest.Config{HashTags: true})
	for i, invalid := range []func(){
		func() { ring.Advance(annulustest.Members("a", "a")...) },
		func() { ring.Advance(annulus.Member{NodeID: "a", Service: "no port"}) },
		func() { ring.Assign("k", "stranger") },
		func() { annulustest.NewRing(annulustest.Config{RF: 8}) },
	} {
		func() {
			defer func() {
				if recover() == nil {
					t.Errorf("case %d did not panic", i)
				}
			}()
			invalid()
		}()
	}
	if _, err := ring.Client().LookupString("k"); !errors.Is(err, annulus.ErrNoOwner) {
		t.Errorf("found %v on a ring without members", err)
	}
	ring.Advance(annulustest.Members("a", "b")...)
	for _, node := range []string{"a", "b"} {
		ring.Assign("{tag}1", node)
		if route, err := ring.Client().LookupString("{tag}2"); err != nil || route.Owner.NodeID != node {
			t.Errorf("found %v, %v, expected %s", route.Owner, err, node)
		}
	}
}
