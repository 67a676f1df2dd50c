package dev

import (
	"fmt"
	"testing"

	"github.com/buraksezer/consistent"
	rendezvous "github.com/dgryski/go-rendezvous"
	"github.com/zeebo/xxh3"

	"annulus.invalid/client/annulustest"
)

const (
	nodeCount = 120
	slotBits  = 14
	keyCount  = 1 << 16
)

type member string

func (m member) String() string { return string(m) }

type hasher struct{}

func (hasher) Sum64(data []byte) uint64 { return xxh3.Hash(data) }

var owner string

// BenchmarkLookup measures the time from a key to its owner's name. All libraries hash with XXH3, and get
// the keys in the type that they take.
func BenchmarkLookup(b *testing.B) {
	var names []string
	var members []consistent.Member
	for i := range nodeCount {
		names = append(names, fmt.Sprint("node-", i))
		members = append(members, member(names[i]))
	}
	strings, keys := make([]string, keyCount), make([][]byte, keyCount)
	for i := range keys {
		strings[i] = fmt.Sprintf("user:%08d", i)
		keys[i] = []byte(strings[i])
	}

	b.Run("annulus", func(b *testing.B) {
		client := annulustest.NewRing(annulustest.Config{RF: 3, SlotBits: slotBits}, annulustest.Members(names...)...).Client()
		for i := 0; b.Loop(); i++ {
			route, err := client.Lookup(keys[i%keyCount])
			if err != nil {
				b.Fatal(err)
			}
			owner = route.Owner.NodeID
		}
	})
	// The library's default partition count, and as many partitions as the ring has slots.
	for _, partitions := range []int{consistent.DefaultPartitionCount, 1 << slotBits} {
		b.Run(fmt.Sprint("consistent-", partitions), func(b *testing.B) {
			ring := consistent.New(members, consistent.Config{Hasher: hasher{}, PartitionCount: partitions})
			for i := 0; b.Loop(); i++ {
				owner = ring.LocateKey(keys[i%keyCount]).String()
			}
		})
	}
	b.Run("rendezvous", func(b *testing.B) {
		ring := rendezvous.New(names, xxh3.HashString)
		for i := 0; b.Loop(); i++ {
			owner = ring.Lookup(strings[i%keyCount])
		}
	})
}
