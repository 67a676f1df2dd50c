package annulus

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strconv"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"annulus.invalid/client/annulusv1"
	"annulus.invalid/client/internal/keyhash"
	"annulus.invalid/client/internal/snapshot"
)

type hexBytes []byte

func (h *hexBytes) UnmarshalText(text []byte) (err error) {
	*h, err = hex.DecodeString(string(text))
	return err
}

type hex64 uint64

func (h *hex64) UnmarshalText(text []byte) error {
	number, err := strconv.ParseUint(string(text), 16, 64)
	*h = hex64(number)
	return err
}

type vectorReplication struct{ RF, W, R uint32 }

type vectorHeader struct {
	Cluster, Ring, Hash, Layout string
	Previous                    hexBytes
	Generation, Epoch, Seed     hex64
	CreatedAtMs                 hex64  `json:"created_at_ms"`
	PlacementVersion            uint32 `json:"placement_version"`
	SlotBits                    uint32 `json:"slot_bits"`
	RF, W, R                    int
}

type vectorTransition struct {
	ID          hex64
	Step        uint32
	Changed     int
	Replication *vectorReplication
}

type vectorMember struct {
	ID, Zone, Endpoint, Availability string
	State                            State
	Incarnation                      hex64
	Handle, Weight                   uint32
}

// A vector is a case of any file about snapshots.
type vector struct {
	Name, Ring, Cluster, Held, Kind, Base, To, Strategy string

	Format                    uint32
	Sections                  []hexBytes
	Checksum, Delta, Snapshot hexBytes
	Why                       RejectReason
	Header                    vectorHeader
	Transition                *vectorTransition
	Members                   []vectorMember
	Services                  map[string]string
	TokenCount                uint32 `json:"token_count"`
	Tokens                    map[string][]hex64
	Buckets                   map[string]uint32
	SlotTokens                [][]string `json:"slot_tokens"`
	Lookups                   []struct {
		Key   hexBytes
		Hash  hex64
		Slot  int
		Nodes []string
		Owner string
	}
}

func (v vector) message() *annulusv1.SnapshotBytes {
	message := &annulusv1.SnapshotBytes{Format: v.Format, Checksum: v.Checksum}
	for _, section := range v.Sections {
		message.Sections = append(message.Sections, section)
	}
	return message
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func equal[T any](t *testing.T, what string, found, expected T) {
	t.Helper()
	if !reflect.DeepEqual(found, expected) {
		t.Errorf("%s: found %v, expected %v", what, found, expected)
	}
}

func cases[T any](file string) []T {
	var vectors struct{ Cases []T }
	if err := json.Unmarshal(must(os.ReadFile("../../proto/vectors/"+file)), &vectors); err != nil || len(vectors.Cases) == 0 {
		panic(fmt.Sprint(file, " has no cases: ", err))
	}
	return vectors.Cases
}

func snapshotsByName() map[string]vector {
	named := map[string]vector{}
	for _, v := range cases[vector]("snapshots.json") {
		named[v.Name] = v
	}
	return named
}

func open(message *annulusv1.SnapshotBytes, ring string) *Table {
	return newTable(must(snapshot.Open(message, snapshot.Expect{Ring: ring})), nil)
}

func applyDelta(base *snapshot.Snapshot, encoded []byte) (*annulusv1.SnapshotBytes, error) {
	delta := new(annulusv1.Delta)
	if err := proto.Unmarshal(encoded, delta); err != nil {
		return nil, snapshot.Malformed
	}
	return snapshot.Apply(base, delta)
}

func nodeIDs(members []*Member) []string {
	ids := []string{}
	for _, member := range members {
		ids = append(ids, member.NodeID)
	}
	return ids
}

func TestHashesMatchTheVectors(t *testing.T) {
	type hashCase struct {
		Hash        string
		Seed, Value hex64
		Key         hexBytes
		Times       int
	}
	for _, v := range cases[hashCase]("hashes.json") {
		sum := must(keyhash.New(v.Hash, uint64(v.Seed), false)).Sum(bytes.Repeat(v.Key, v.Times))
		equal(t, fmt.Sprintf("%s with seed %x of %x", v.Hash, v.Seed, v.Key), hex64(sum), v.Value)
	}
}

func checkSnapshot(t *testing.T, v vector) *Table {
	table := open(v.message(), v.Header.Ring)
	header := table.snapshot.Header
	rf, w, r := table.Replication()
	equal(t, v.Name, vectorHeader{
		Cluster: table.ClusterID(), Ring: table.Ring(), Hash: header.Hash, Layout: "slots", Previous: header.PreviousChecksum,
		Generation: hex64(table.Version().Generation), Epoch: hex64(table.Version().Epoch), Seed: hex64(header.Seed),
		CreatedAtMs: hex64(header.CreatedAtMs), PlacementVersion: header.PlacementVersion, SlotBits: header.SlotBits, RF: rf, W: w, R: r,
	}, v.Header)

	var transition *vectorTransition
	if table.Moving() {
		transition = &vectorTransition{ID: hex64(header.Transition.Id), Step: header.Transition.Step, Changed: len(table.snapshot.Changed)}
		if next := header.Transition.Replication; next != nil {
			transition.Replication = &vectorReplication{next.Rf, next.W, next.R}
		}
	}
	equal(t, v.Name, transition, v.Transition)

	members := []vectorMember{}
	for i, m := range table.Members() {
		availability := map[bool]string{false: "up", true: "down"}[m.Down]
		members = append(members, vectorMember{m.NodeID, m.Zone, m.Endpoint, availability, m.State, hex64(m.Incarnation), table.snapshot.Members[i].Handle, m.Weight})
	}
	equal(t, v.Name, members, v.Members)

	for _, lookup := range v.Lookups {
		route, err := table.Lookup(lookup.Key)
		if len(lookup.Nodes) == 0 {
			equal(t, v.Name+" has no owner", errors.Is(err, ErrNoOwner), true)
			continue
		}
		equal(t, v.Name, []any{hex64(route.Hash), route.Slot, route.Owner.NodeID, nodeIDs(route.ReadSet())},
			[]any{lookup.Hash, lookup.Slot, lookup.Nodes[0], lookup.Nodes})
	}
	return table
}

func TestSnapshotsMatchTheVectors(t *testing.T) {
	for _, v := range cases[vector]("snapshots.json") {
		checkSnapshot(t, v)
	}
}

func TestDeltasGiveTheBytesOfTheFullSnapshot(t *testing.T) {
	named := snapshotsByName()
	for _, v := range cases[vector]("deltas.json") {
		base := open(named[v.Base].message(), named[v.Base].Header.Ring)
		message := must(applyDelta(base.snapshot, v.Delta))
		equal(t, v.Name, proto.Equal(message, named[v.To].message()), true)
		must(snapshot.Open(message, snapshot.Expect{Ring: base.Ring(), Held: base.snapshot}))
	}
}

func TestBadUpdatesAreRejectedForTheirReasonAndChangeNothing(t *testing.T) {
	named := snapshotsByName()
	for _, v := range cases[vector]("refusals.json") {
		c := must(newClient(Config{Ring: v.Ring, ClusterID: v.Cluster}))
		if v.Held != "" {
			equal(t, v.Name, c.apply(named[v.Held].message(), "test", time.Now()), nil)
		}
		before, message := c.table.Load(), v.message()
		var err error
		if v.Kind == "delta" {
			message, err = applyDelta(c.held(), v.Delta)
		}
		if err == nil {
			err = c.apply(message, "test", time.Now())
		}
		if !errors.Is(err, v.Why) || c.table.Load() != before {
			t.Errorf("%s: found %v, expected %s and no change", v.Name, err, v.Why)
		}
		if v.Held != "" {
			equal(t, v.Name, proto.Equal(c.held().Message, named[v.Held].message()), true)
		}
	}
}

func TestStrategiesMatchTheVectors(t *testing.T) {
	var table *Table
	for _, v := range cases[vector]("strategies.json") {
		if v.Delta != nil {
			equal(t, v.Name, proto.Equal(must(applyDelta(table.snapshot, v.Delta)), v.message()), true)
		}
		table = checkSnapshot(t, v)
		expected := &Placement{Strategy: v.Strategy, TokenCount: v.TokenCount, Tokens: map[string][]uint64{}, Buckets: v.Buckets}
		for node, tokens := range v.Tokens {
			for _, token := range tokens {
				expected.Tokens[node] = append(expected.Tokens[node], uint64(token))
			}
		}
		equal(t, v.Name, must(table.Placement()), expected)
		for _, lookup := range v.Lookups {
			var found []string
			if token := must(table.TokenOf(lookup.Key)); token != nil {
				found = []string{fmt.Sprintf("%016x", token.Value), token.NodeID}
			}
			equal(t, v.Name, found, v.SlotTokens[lookup.Slot])
		}
	}
}

func TestServicesAndHashTagsMatchTheVectorsWithoutAllocating(t *testing.T) {
	for _, v := range cases[vector]("services.json") {
		message := new(annulusv1.SnapshotBytes)
		equal(t, v.Name, proto.Unmarshal(v.Snapshot, message), nil)
		c := must(newClient(Config{Ring: v.Ring}))
		equal(t, v.Name, c.apply(message, "test", time.Now()), nil)
		for _, member := range must(c.Table()).Members() {
			equal(t, v.Name, member.Service, v.Services[member.NodeID])
		}
		for _, lookup := range v.Lookups {
			route := must(c.LookupString(string(lookup.Key)))
			equal(t, v.Name, []any{hex64(route.Hash), route.Slot, route.Owner.NodeID}, []any{lookup.Hash, lookup.Slot, lookup.Owner})
		}
		equal(t, v.Name+" allocations", testing.AllocsPerRun(10, func() {
			route, _ := c.Lookup([]byte("user:{42}"))
			route.ReadSet()
			route.WriteSet()
		}), 0)
	}
}

func TestMalformedTokensDoNotAffectRouting(t *testing.T) {
	v := cases[vector]("snapshots.json")[0]
	for _, packed := range [][]byte{{2, 1}, {0x80}} {
		message := v.message()
		message.Sections[1] = slices.Concat(message.Sections[1], []byte{9<<3 | 2, byte(len(packed))}, packed)
		message.Checksum = snapshot.Checksum(message.Format, message.Sections)
		table := open(message, v.Header.Ring)
		equal(t, "read set", nodeIDs(must(table.Lookup(v.Lookups[0].Key)).ReadSet()), v.Lookups[0].Nodes)
		_, err := table.TokenOf(nil)
		equal(t, "malformed", errors.Is(err, snapshot.Malformed), true)
	}
}

func TestReadAndWriteSetsFollowTheStep(t *testing.T) {
	for _, step := range []uint32{1, 2, 3, 4, 5, 6, 7, 9} {
		s := testSnapshot(1, nil)
		s.Header.Rf, s.Header.Transition = 2, &annulusv1.TransitionHeader{Step: step, ChangedSlots: 1}
		s.Slots = snapshot.Lists{RF: 2, Handles: []uint16{0, snapshot.Missing, 0, 1}}
		s.Changed, s.Target = []uint32{0}, snapshot.Lists{RF: 2, Handles: []uint16{1, 0}}
		route := Route{Table: open(must(s.Encode()), "users")}
		reads, writes := []string{"a"}, []string{"a", "b"}
		if step == 1 {
			writes = reads
		} else if step == 7 {
			reads = []string{"b", "a"}
		}
		equal(t, fmt.Sprint("step ", step), []any{nodeIDs(route.ReadSet()), nodeIDs(route.WriteSet()), route.UnderReplicated()},
			[]any{reads, writes, step != 7})
	}
}
