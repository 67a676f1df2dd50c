package annulus

import (
	"cmp"
	"slices"

	"annulus.invalid/client/internal/snapshot"
)

// Placement says how a ring assigns its slots. Lookups do not use it. Do not modify it.
type Placement struct {
	// Strategy is "slots", "tokens", "rendezvous", "jump" or a name from a newer version.
	Strategy string
	// TokenCount is the number of tokens of a node of weight 100, on a token ring.
	TokenCount uint32
	// Tokens holds the sorted tokens by node ID. Members without tokens are absent.
	Tokens map[string][]uint64
	// Buckets holds the buckets of a jump ring by node ID.
	Buckets map[string]uint32
}

func newPlacement(s *snapshot.Snapshot) (*Placement, error) {
	header, members, err := s.Placement()
	if err != nil {
		return nil, err
	}
	p := &Placement{
		Strategy:   cmp.Or(header.Strategy, "slots"),
		TokenCount: header.TokenCount,
		Tokens:     map[string][]uint64{},
		Buckets:    map[string]uint32{},
	}
	for _, member := range members {
		if len(member.Tokens) > 0 {
			p.Tokens[member.NodeId] = member.Tokens
		}
		if member.Bucket != nil {
			p.Buckets[member.NodeId] = *member.Bucket
		}
	}
	return p, nil
}

// Placement decodes the strategy and tokens on first use. It fails if they are malformed.
func (t *Table) Placement() (*Placement, error) { return t.placement() }

// A Token is a point on a token ring, with its node.
type Token struct {
	Value  uint64
	NodeID string
}

// TokenOf returns the first token at or after the end of key's slot, or nil if the ring has no tokens.
// Do not route by it: during a change or a failover, its node may not be the owner. It takes
// O(members x log tokens).
func (t *Table) TokenOf(key []byte) (*Token, error) {
	placement, err := t.Placement()
	if err != nil {
		return nil, err
	}
	end := t.hasher.Sum(key) | (1<<t.shift - 1)
	var nearest *Token
	for _, member := range t.members {
		tokens := placement.Tokens[member.NodeID]
		if len(tokens) == 0 {
			continue
		}
		i, _ := slices.BinarySearch(tokens, end)
		// Unsigned subtraction gives the clockwise distance.
		if token := tokens[i%len(tokens)]; nearest == nil || token-end < nearest.Value-end {
			nearest = &Token{Value: token, NodeID: member.NodeID}
		}
	}
	return nearest, nil
}
